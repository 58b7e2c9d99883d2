/** The result of `typeof`, or "array". */
type TypeName = "array" | "boolean" | "function" | "number" | "string" | "undefined";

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
  const names = Object.keys(types).join(", ");
  if (typeof options !== "object" || options === null) {
    throw new TypeError(`${owner} needs an object with the options ${names}`);
  }
  for (const name of Object.keys(options)) {
    if (!Object.hasOwn(types, name)) {
      throw new TypeError(`${owner} has no option "${name}"; its options are ${names}`);
    }
  }
  for (const [name, allowed] of Object.entries(types)) {
    const value: unknown = Reflect.get(options, name);
    const type = Array.isArray(value) ? "array" : typeof value;
    if (!allowed.includes(type)) {
      const expected = allowed.filter((each) => each !== "undefined").join(" or ");
      throw new TypeError(`"${name}" of ${owner} must be of type ${expected}, not ${type}`);
    }
  }
}

/** Throws a `TypeError` unless `client` has the method, as when the argument was left out. */
export function validateClient(owner: string, client: unknown, method: string): void {
  if (typeof Object(client)[method] !== "function") {
    throw new TypeError(`the first argument of ${owner} must be a Client`);
  }
}
