// The types that the console's modules share. tools/internal/lint-scripts generates `openapi.d.ts`
// from the document that a node serves.

import type { components, paths } from "./openapi";

type Schemas = components["schemas"];

export type Cause = Schemas["Cause"];
export type DeniedKey = Schemas["DeniedKey"];
export type Explanation = Schemas["Explanation"];
export type FileOverride = Schemas["FileOverride"];
export type HotKeys = Schemas["HotKeys"];
export type KeySettings = Schemas["KeySettings"];
export type KeyUsage = Schemas["KeyUsage"];
export type LimitUsage = Schemas["LimitUsage"];
export type NextCheck = Schemas["NextCheck"];
export type OtherKeys = Schemas["OtherKeys"];
export type Override = Schemas["TaggedOverride"];
export type Layer = Override["layer"];
export type Policy = Body<"get", "/v1/cluster/policies/{policy}">;
export type RecentDenials = Schemas["RecentDenials"];
export type Usage = Schemas["Usage"];
export type NewOverride = NonNullable<Options<"put", "/v1/overrides/{policy}">["body"]>;

/** A key by its text, or by its hash. */
export type KeyName = { key: string; key_hash?: undefined } | { key?: undefined; key_hash: string };
export type Target = KeyName & { policy: string };

export type Method = "get" | "head" | "put" | "delete";
export type Route = keyof paths;
type Operation<M extends Method, R extends Route> = NonNullable<paths[R][M]>;
type Json<T> = T extends { content: { "application/json": infer Value } } ? Value : never;
type Parameter<O, Place extends string> = O extends { parameters: { [_ in Place]?: infer Value } } ? Value : never;

/** What the document lets a request have. */
export interface Options<M extends Method, R extends Route> {
  path?: Parameter<Operation<M, R>, "path">;
  query?: Parameter<Operation<M, R>, "query">;
  headers?: Parameter<Operation<M, R>, "header">;
  body?: Operation<M, R> extends { requestBody: infer Content } ? Json<Content> : never;
  /** The token to send instead of this tab's. */
  bearer?: string | null;
}

/** The body of a successful response: its JSON, or else its text. */
export type Body<M extends Method, R extends Route> =
  Operation<M, R> extends { responses: { 200: { content: { "application/json": infer Value } } } } ? Value : string;

export interface Success<T> {
  ok: true;
  status: number;
  body: T;
  code?: undefined;
  message?: undefined;
  isRefused?: undefined;
}

export interface Failure {
  ok: false;
  /** 0 if there was no usable response. */
  status: number;
  body?: undefined;
  code?: string;
  message: string;
  /** The token may not do this. Polling should stop, because the node logs every refusal. */
  isRefused: boolean;
}

export type Reply<T> = Success<T> | Failure;
