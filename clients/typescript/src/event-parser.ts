/**
 * eventsource-parser is only an ES module, which Jest cannot load by default. The CommonJS build
 * therefore replaces this file with a bundle of it.
 */

export { createParser } from "eventsource-parser";
