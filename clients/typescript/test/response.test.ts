import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import { PACKAGE } from "./sidecar.js";

// The package does not export this module.
const { ResponseParser } = createRequire(import.meta.url)(join(PACKAGE, "dist/response.js"));
const CASES = JSON.parse(readFileSync(join(PACKAGE, "../conformance/responses.json"), "utf8"));

function parse(pieces: string[]): object | null {
  const parser = new ResponseParser();
  let body = "";

  for (const piece of pieces) {
    const part = parser.feed(piece);
    if (part === undefined) {
      return null;
    }
    body += part;
  }
  return { status: parser.status, body, complete: parser.isComplete, reusable: parser.isReusable };
}

for (const { name, input, result } of CASES) {
  test(`every split has the same result: ${name}`, () => {
    assert.deepEqual(parse([...input]), result);

    for (let first = 0; first <= input.length; first++) {
      for (let second = first; second <= input.length; second++) {
        const pieces = [input.slice(0, first), input.slice(first, second), input.slice(second)];
        assert.deepEqual(parse(pieces), result);
      }
    }
  });
}

test("an endless head is malformed", () => {
  assert.equal(parse(["HTTP/1.1 200 OK\r\n", "x".repeat(70_000)]), null);
});
