/** The version of this package. `build.js` writes the module. */
export declare const VERSION: string;
