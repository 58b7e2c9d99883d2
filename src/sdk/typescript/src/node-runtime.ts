export { createTransport } from "./node-transport.js";
export { environmentVariable, IS_REQUEST_SCOPED, waitUntil } from "./runtime.js";
