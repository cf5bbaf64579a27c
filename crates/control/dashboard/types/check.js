// Checks the dashboard's scripts against the OpenAPI document. Run it with `npm run check`.

import { readFileSync, writeFileSync } from 'node:fs';
import openapiTS, { astToString } from 'openapi-typescript';
import ts from 'typescript';

/** Writes `api.d.ts`, which has the routes, and each message as a global type such as `Api.Snapshot`. */
async function generateTypes() {
  // The document allows further keys in responses, for later releases. That would also allow every misspelled key.
  const closeObjects = (key, value) => (key === 'additionalProperties' && value === true ? false : value);
  const schema = JSON.parse(readFileSync('../../../docs/reference/openapi.json', 'utf8'), closeObjects);
  const types = astToString(await openapiTS(schema, { defaultNonNullable: false }));
  const names = Object.keys(schema.components.schemas);
  const aliases = names.map((name) => `type ${name} = components['schemas']['${name}'];\n`).join('');
  writeFileSync('types/api.d.ts', `${types}declare global { namespace Api {\n${aliases}} }\n`);
}

/**
 * Returns an error for each read from a value of type `any`, of which the compiler accepts every key. Even in strict
 * mode, such values come from `JSON.parse`, `new Map()` and others.
 */
function findUncheckedReads(checker, file) {
  const errors = [];
  // JavaScript has no way to declare the type of an exception.
  const isException = (node) =>
    checker.getSymbolAtLocation(node)?.declarations?.some(({ parent }) => ts.isCatchClause(parent));

  function visit(node) {
    const isAccess = ts.isPropertyAccessExpression(node) || ts.isElementAccessExpression(node);
    const object = isAccess ? node.expression : ts.isObjectBindingPattern(node) && node;
    if (object && checker.getTypeAtLocation(object).flags & ts.TypeFlags.Any && !isException(object)) {
      errors.push({
        file,
        start: object.getStart(),
        length: object.getWidth(),
        category: ts.DiagnosticCategory.Error,
        code: 0,
        messageText: "This value has the type 'any', so its keys are not checked. Declare its type with JSDoc.",
      });
    }
    ts.forEachChild(node, visit);
  }

  visit(file);
  return errors;
}

await generateTypes();
const config = ts.getParsedCommandLineOfConfigFile('tsconfig.json', {}, ts.sys);
const program = ts.createProgram(config.fileNames, config.options);
const scripts = program.getSourceFiles().filter((file) => !file.isDeclarationFile);
let errors = [...config.errors, ...ts.getPreEmitDiagnostics(program)];
// An expression with an error also has the type `any`, and would be reported twice.
if (errors.length === 0) errors = scripts.flatMap((file) => findUncheckedReads(program.getTypeChecker(), file));
process.stdout.write(ts.formatDiagnostics(errors, ts.createCompilerHost(config.options)));
console.log(`Checked the types of ${scripts.length} scripts. Errors: ${errors.length}.`);
process.exitCode = errors.length === 0 ? 0 : 1;
