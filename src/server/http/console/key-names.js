// @ts-check
// How a key is named in requests, written on the page, and read back from what the page has shown.

/** @import { Target } from "./types" */

/** @param {string} text */
export const looksLikeHash = (text) => /^hash:[0-9a-f]{32}-[0-9a-f]{8}$/.test(text);

/**
 * Whether this is the full name of an inline limit, such as `http/login`.
 * @param {string} policy
 */
export const isInline = (policy) => policy.includes("/");

/**
 * Whether a key that the node has named is an IPv6 network.
 * @param {string} key
 */
export const isNetwork = (key) => /^[0-9a-f]*:[0-9a-f:]*\/\d+$/.test(key);

/**
 * Names a key that the node has listed. There, a key that looks like a hash always is one.
 * @param {{ policy: string, key: string }} entry
 * @returns {Target}
 */
export function listedKey({ policy, key }) {
  return looksLikeHash(key) ? { policy, key_hash: key } : { policy, key };
}

/**
 * The parameters of a GET or a DELETE that is about one key. The key goes in the query, because
 * browsers remove the path segments `.` and `..`. The lookup form has already refused a hash in
 * place of a text, so a text that resembles one is meant literally.
 * @param {Target} target
 */
export function keyParameters({ policy, key, key_hash }) {
  return { path: { policy }, query: key_hash ? { key_hash } : { key, literal: true } };
}

/** Everything but visible ASCII characters and single spaces within the text, and the backslash. */
const AMBIGUOUS = /[^ -~]|\\|(?<=^| ) | (?= |$)/gu;
const ESCAPE = /\\u\{(?:10|[0-9a-f])?[0-9a-f]{1,4}\}|\\[trn\\]/g;
const LETTER_OR_DIGIT = /[\p{Alphabetic}\p{N}]/u;
const SHORT_ESCAPES = new Map([["\t", "\\t"], ["\r", "\\r"], ["\n", "\\n"], ["\\", "\\\\"]]);

/** @param {string} character */
const escapeCharacter = (character) => SHORT_ESCAPES.get(character) ?? `\\u{${character.codePointAt(0)?.toString(16)}}`;

/** @param {string} sequence */
function unescapeCharacter(sequence) {
  const short = [...SHORT_ESCAPES].find(([, escaped]) => escaped === sequence);
  return short ? short[0] : String.fromCodePoint(Number.parseInt(sequence.slice(3), 16));
}

/**
 * Writes a key so that no other key looks the same, by the rule that `escape_key` in Rust explains.
 * @param {string} key
 */
export function escapeKey(key) {
  const readable = key.replace(AMBIGUOUS, (character) => (LETTER_OR_DIGIT.test(character) ? character : escapeCharacter(character)));
  const exact = key.replace(AMBIGUOUS, escapeCharacter);
  return readable === exact ? exact : `${readable} (${exact})`;
}

/**
 * Returns the key that is shown as `text`, or `text` itself if none is. So `jos\u{e9}` and
 * `josé (jos\u{e9})` are both `josé`, but `CORP\alice` stays as it is.
 * @param {string} text
 */
export function unescapeKey(text) {
  const inParentheses = [...text.matchAll(/ \(/g)].map(({ index }) => text.slice(index + 2, -1));
  const keys = [text, ...inParentheses].map((part) => part.replace(ESCAPE, unescapeCharacter));
  return keys.find((key) => escapeKey(key) === text || key.replace(AMBIGUOUS, escapeCharacter) === text) ?? text;
}

/**
 * What to put in the lookup form, so that submitting it names `key`. A field drops line breaks.
 * @param {string} key
 */
export const fieldText = (key) => (unescapeKey(key) === key && !/[\r\n]/.test(key) ? key : escapeKey(key));
