// Addresses of the node that has served this page. A proxy may put a path before them.

/** This file is in `ROOT/console/assets/`, or during development in `ROOT/console/src/`. */
const prefix = globalThis.location ? new URL(import.meta.url).pathname.split('/').slice(0, -3).join('/') : '';

/** URL of the node, without a final slash. */
export const ROOT = (globalThis.location?.origin ?? '') + prefix;
/** Path of the console, with a final slash. */
export const BASE = `${prefix}/console/`;
