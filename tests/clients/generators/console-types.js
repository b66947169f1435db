// Prints the console's types for the responses of the HTTP API.
//
// usage: node console-types.js OPENAPI_JSON

import { readFileSync } from "node:fs";

import openapiTS, { astToString } from "openapi-typescript";
import ts from "typescript";

const document = JSON.parse(readFileSync(process.argv[2], "utf8"));

// Keep the schemas that a response can hold. The console builds its requests from forms.
const schemas = {};
function keep(value) {
  for (const [, name] of JSON.stringify(value).matchAll(/"#\/components\/schemas\/(\w+)"/g)) {
    if (!(name in schemas)) keep((schemas[name] = document.components.schemas[name]));
  }
}
keep(Object.values(document.paths).flatMap((item) => Object.values(item).map((operation) => operation.responses)));
keep("#/components/schemas/Content");

const types = await openapiTS(
  { ...document, paths: {}, components: { schemas } },
  {
    alphabetize: true,
    rootTypes: true,
    rootTypesNoSchemaPrefix: true,
    transform(schema) {
      if (!schema["x-may-exceed-float"]) return undefined;
      const int = ts.factory.createTypeReferenceNode("Int");
      const nothing = ts.factory.createLiteralTypeNode(ts.factory.createNull());
      return schema.type.includes("null") ? ts.factory.createUnionTypeNode([int, nothing]) : int;
    },
  },
);

process.stdout.write(`// Generated from openapi.json by \`.ci/clients --lint\`. Do not edit.

/** A 64-bit number. \`lib/json.js\` reads it as a string of digits if it exceeds 2^53. */
export type Int = number | string;

${astToString(types)}`);
