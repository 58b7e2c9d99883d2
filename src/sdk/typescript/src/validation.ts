/** The result of `typeof`, with some kinds of object told apart. */
type TypeName =
  | "AbortSignal"
  | "array"
  | "boolean"
  | "function"
  | "null"
  | "number"
  | "object"
  | "string"
  | "undefined";

/** The types that each option may have. An option is optional if they include "undefined". */
export type OptionTypes<Options> = Record<keyof Options, readonly TypeName[]>;

/**
 * Throws a `TypeError` for an unknown option or one of the wrong type. In JavaScript, a misspelt
 * `cost` would otherwise give a weaker limit.
 */
export function validateOptions(
  owner: string,
  options: unknown,
  types: Record<string, readonly string[]>,
): void {
  const names = () => Object.keys(types).join(", ");
  // A date, a signal or a promise has no keys, and would pass for an empty set of options. But an
  // `AbortController` does have the option `signal`.
  const isPlain = Object.prototype.toString.call(options) === "[object Object]";
  if (!isPlain && !Object.keys(types).some((name) => name in Object(options))) {
    throw new TypeError(`${owner} needs an object with the options ${names()}`);
  }
  const values = options as Record<string, unknown>;
  for (const name of Object.keys(values)) {
    if (!Object.hasOwn(types, name)) {
      throw new TypeError(`${owner} has no option "${name}"; its options are ${names()}`);
    }
  }
  for (const [name, allowed] of Object.entries(types))
    validateType(owner, name, values[name], allowed);
}

/** Throws a `TypeError` for an argument or option of the wrong type. It never shows the value. */
export function validateType(
  owner: string,
  name: string,
  value: unknown,
  allowed: readonly string[],
): void {
  const type = typeName(value);
  if (allowed.includes(type)) return;
  const expected = allowed.filter((each) => each !== "undefined" && each !== "null").join(" or ");
  throw new TypeError(`"${name}" of ${owner} must be of type ${expected}, not ${type}`);
}

function typeName(value: unknown): string {
  if (typeof value !== "object") return typeof value;
  if (value === null) return "null";
  if (Array.isArray(value)) return "array";
  // `instanceof` would refuse the signals of another realm, such as that of a test runner.
  return "throwIfAborted" in value ? "AbortSignal" : "object";
}

/** Throws a `TypeError` unless `client` has the method, as when the argument was left out. */
export function validateClient(owner: string, client: unknown, method: string): void {
  if (typeof Object(client)[method] !== "function") {
    throw new TypeError(`the first argument of ${owner} must be a Client`);
  }
}
