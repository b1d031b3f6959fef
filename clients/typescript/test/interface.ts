/**
 * Prints the public interface of a built package: `node interface.js DIRECTORY/index.d.ts`.
 *
 * Each line is a fact on which a program may rely, so an addition only adds lines. The compiler's own comparison of
 * types would accept a removed option, and a narrower parameter of a method.
 */

import assert from 'node:assert/strict';
import { dirname, resolve } from 'node:path';

import ts from 'typescript';

const index = resolve(process.argv[2] ?? 'dist/index.d.ts');
const program = ts.createProgram([index], {
  strict: true,
  exactOptionalPropertyTypes: true,
  module: ts.ModuleKind.NodeNext,
  lib: ['lib.es2023.d.ts'],
  types: ['node'],
});
const checker = program.getTypeChecker();
const source = program.getSourceFile(index);
const root = source && checker.getSymbolAtLocation(source);
assert.ok(root, `${index} is not a module`);
const exported = checker.getExportsOfModule(root);
const facts = new Set<string>();
const visited = new Set<string>();

const isOwn = (symbol: ts.Symbol | undefined): boolean =>
  symbol?.declarations?.[0]?.getSourceFile().fileName.startsWith(dirname(index)) ?? false;
const isOptional = (symbol: ts.Symbol): boolean => (symbol.flags & ts.SymbolFlags.Optional) !== 0;
const isPrivate = (node: ts.Declaration | undefined): boolean =>
  node !== undefined && (ts.getCombinedModifierFlags(node) & ts.ModifierFlags.NonPublicAccessibilityModifier) !== 0;

/** What a program passes may gain alternatives, but what it receives may not. */
function describe(path: string, type: ts.Type, isInput: boolean): void {
  const names = (type.isUnion() ? type.types : [type]).map((part) => describeAlternative(path, part, isInput));
  if (isInput) for (const name of names) facts.add(`${path} accepts ${name}`);
  else facts.add(`${path} is ${names.sort().join(' | ')}`);
}

/** Describes the contents of a type that is not a union, and returns its name. */
function describeAlternative(path: string, type: ts.Type, isInput: boolean): string {
  const symbol = type.getSymbol();
  if (type.flags & ts.TypeFlags.TypeParameter) {
    return `generic ${checker.typeToString(type.getConstraint() ?? checker.getUnknownType())}`;
  }
  if (!isOwn(symbol) && !type.isIntersection()) {
    const { typeArguments = [] } = type as ts.TypeReference;
    if (symbol && ['Buffer', 'Uint8Array'].includes(symbol.name)) return symbol.name;
    for (const [position, argument] of typeArguments.entries()) describe(`${path}<${position}>`, argument, isInput);
    return typeArguments.length > 0 ? (symbol?.name ?? `tuple of ${typeArguments.length}`) : checker.typeToString(type);
  }
  const name = exported.find((other) => other.name === symbol?.name && type.isClassOrInterface())?.name;
  if (name && type.isClass()) return name;
  // An input is known by the fields that it needs, and a result by its tag, such as `type: 'put'`.
  const marks = type.getProperties().flatMap((field) => {
    if (isInput) return isOptional(field) ? [] : [field.name];
    const value = checker.getTypeOfSymbol(field);
    return value.isStringLiteral() ? [value.value] : [];
  });
  const mark = marks.length > 0 ? `{${marks.sort().join()}}` : '';
  describeMembers(name ?? path + mark, type, isInput);
  return (name ?? (type.getCallSignatures().length > 0 ? 'function' : 'object')) + mark;
}

function describeMembers(path: string, type: ts.Type, isInput: boolean): void {
  if (visited.has(`${path} ${String(isInput)}`)) return;
  visited.add(`${path} ${String(isInput)}`);
  for (const member of type.getProperties()) {
    const name = checker.symbolToString(member);
    if (name.startsWith('#') || isPrivate(member.valueDeclaration) || !(isInput || isOwn(member))) continue;
    describe(`${path}.${name}`, checker.getTypeOfSymbol(member), isInput);
  }
  // A constructor that is marked as internal has no declaration.
  for (const signature of [...type.getCallSignatures(), ...type.getConstructSignatures()]) {
    if (!signature.declaration || isPrivate(signature.declaration)) continue;
    const { parameters } = signature.getDeclaration();
    const needed = parameters.filter((parameter) => !parameter.questionToken && !parameter.dotDotDotToken).length;
    for (let count = needed; count <= parameters.length; count++) facts.add(`${path} takes ${count}`);
    for (const [position, parameter] of signature.parameters.entries()) {
      describe(`${path}(${position})`, checker.getTypeOfSymbol(parameter), !isInput);
    }
    describe(`${path}()`, signature.getReturnType(), isInput);
  }
}

for (const alias of exported) {
  const { name } = alias;
  const symbol = alias.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(alias) : alias;
  facts.add(`${name} is exported`);
  if (symbol.flags & ts.SymbolFlags.Value && !alias.declarations?.some(ts.isTypeOnlyExportDeclaration)) {
    describe(`typeof ${name}`, checker.getTypeOfSymbol(symbol), false);
  }
  if (symbol.flags & ts.SymbolFlags.Class) {
    const type = checker.getDeclaredTypeOfSymbol(symbol);
    describeMembers(name, type, false);
    for (const base of type.getBaseTypes() ?? []) describe(`${name}'s base`, base, false);
  }
}
console.log([...facts].sort().join('\n'));
