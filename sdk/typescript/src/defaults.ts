// The type of the data that may be sent under a schema with defaults.

/** Infers the input of a Standard Schema. */
export interface HasInput<Input> {
  readonly "~standard": { readonly validate: unknown; readonly types?: { readonly input: Input } | undefined };
}

/**
 * A schema's output, without the need for the fields that its input may omit. It is `never` if that adds nothing. The
 * input itself would not do, because a field that is coerced has the type `unknown` there.
 */
export type WithoutDefaults<Output, Input> = unknown extends Input
  ? never
  : [Input] extends [Output]
    ? never
    : Loosened<Output, Input>;

type Loosened<Output, Input> = Output extends readonly unknown[]
  ? { [Index in keyof Output]: Loosened<Output[Index], Field<Input, Index>> }
  : Output extends Record<string, unknown>
    ? LoosenedFields<Output, Counterpart<Output, Input>>
    : Output;

type LoosenedFields<Output, Input> = {
  [Name in keyof Output as Exclude<Name, Optional<Input>>]: Loosened<Output[Name], Field<Input, Name>>;
} & {
  [Name in keyof Output as Extract<Name, Optional<Input>>]?: Loosened<Output[Name], Field<Input, Name>> | undefined;
};

/** The members of a union that accept this output, or else all. */
type Counterpart<Output, Input> = [Accepting<Output, Input>] extends [never] ? Input : Accepting<Output, Input>;

type Accepting<Output, Input> = Input extends unknown ? ([Output] extends [Input] ? Input : never) : never;

type Field<Input, Name> = Input extends unknown ? (Name extends keyof Input ? Input[Name] : never) : never;

type Optional<Input> = Input extends object
  ? { [Name in keyof Input]-?: object extends Pick<Input, Name> ? Name : never }[keyof Input]
  : never;
