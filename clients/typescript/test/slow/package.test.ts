/** Installs the packed client into an empty project, and uses it there. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { PACKAGE, startSidecar, temporaryDirectory } from "../sidecar.ts";

const COMMONJS = `
const { Client } = require("@pawl/client");
new Client().withLock("k", (lease) => console.log(lease.token));
`;

/** With two copies of the package, the error would have another class. */
const ES_MODULE = `
import assert from "node:assert/strict";
import { Client, LostError } from "@pawl/client";
import { PawlCoordinator } from "@pawl/client/node-cron";
import { MemorySidecar } from "@pawl/client/testing";
import required from "./required.cjs";

assert.equal(required.LostError, LostError);
new PawlCoordinator(new Client({ sidecar: new MemorySidecar() }));
await new Client().withLock("k", (lease) => console.log(lease.token));
`;

/** Takes a lock, and then sends an ordinary request to the same address. */
const LOCK_AND_GET = `
const { Client } = require("@pawl/client");
new Client().withLock("k", () => {}).then(() => {
  require("node:http").get(process.env.PAWL_URL + "/ordinary", (response) => response.resume());
});
`;

/** Prints each request that is traced. */
const TRACED = `
const { HttpInstrumentation } = require("@opentelemetry/instrumentation-http");
const { TracerProvider } = require("@opentelemetry/sdk-trace");

require("@opentelemetry/api").trace.setGlobalTracerProvider(new TracerProvider());
new HttpInstrumentation({ requestHook: (span, request) => console.log(request.path) });
${LOCK_AND_GET}`;

/** nock intercepts sockets, and forwards a request that matches no mock. */
const CANCELLED_UNDER_NOCK = `
import assert from "node:assert/strict";
import nock from "nock";
import { Client } from "@pawl/client";

const mocks = nock(process.env.PAWL_URL, { allowUnmocked: true });
mocks.post(/locks/, { other: "body" }).reply(500);
mocks.post(/mocked/).reply(423, { code: "held" });

const locks = new Client();
assert.equal(await locks.tryLock("mocked"), null);

const beforeResponse = new AbortController();
setImmediate(() => beforeResponse.abort());
await assert.rejects(locks.lock("free", { signal: beforeResponse.signal }), { name: "AbortError" });

await locks.withLock("busy", async () => {
  const whileQueued = AbortSignal.timeout(1000);
  await assert.rejects(locks.lock("busy", { signal: whileQueued }), { name: "TimeoutError" });
});

// Only an open stream keeps the process alive.
setTimeout(() => assert.fail("a cancelled acquire has its lease"), 10_000).unref();
`;

const JEST_TEST = `
const { Client, LostError } = require("@pawl/client");
const { MemorySidecar } = require("@pawl/client/testing");

test("a sidecar and the double", async () => {
  expect(await new Client().withLock("k", (lease) => lease.token)).toBeGreaterThan(0);

  const sidecar = new MemorySidecar();
  const run = new Client({ sidecar }).withLock("k", () => sidecar.lose("k"));
  await expect(run).rejects.toThrow(LostError);
});
`;

const TYPESCRIPT = `
import { Client } from "@pawl/client";
import { PawlCoordinator } from "@pawl/client/node-cron";
import { MemorySidecar } from "@pawl/client/testing";

new PawlCoordinator(new Client({ sidecar: new MemorySidecar() }));
new Client().withLock("k", (lease) => console.log(lease.token));
`;

test("the package works in an empty project", async (t) => {
  const project = temporaryDirectory(t);
  const env = {
    ...process.env,
    PAWL_URL: (await startSidecar(t)).url,
    NODE_TEST_CONTEXT: undefined,
  };
  const run = async (program: string, ...args: string[]) => {
    const result = promisify(execFile)(program, args, { cwd: project, env });
    return (await result.catch((error) => assert.fail(`${error}\n${error.stdout}`))).stdout;
  };

  const install = (...packages: string[]) =>
    run("npm", "install", "--no-audit", "--prefer-offline", ...packages);
  const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");

  // `prepack` would rebuild the files that the other tests are running.
  const tarball = await run("npm", "pack", "--silent", "--ignore-scripts", PACKAGE);
  writeFileSync(join(project, "package.json"), JSON.stringify({ type: "module" }));
  await install(`./${tarball.trim()}`);

  await t.test("from CommonJS", async () => {
    writeFileSync(join(project, "main.cjs"), COMMONJS);
    assert.match(await run(process.execPath, "main.cjs"), /^\d+\n$/);
  });

  writeFileSync(join(project, "required.cjs"), 'module.exports = require("@pawl/client");');
  writeFileSync(join(project, "main.mjs"), ES_MODULE);

  await t.test("from an ES module", async () => {
    assert.match(await run(process.execPath, "main.mjs"), /^\d+\n$/);
  });

  await t.test("in a bundle of esbuild", async () => {
    await install(...pinned("esbuild"));
    for (const [format, file] of Object.entries({ esm: "main.mjs", cjs: "main.cjs" })) {
      const options = ["--bundle", "--platform=node", `--format=${format}`];
      await run("node_modules/.bin/esbuild", ...options, `--outfile=bundle/${file}`, file);
      assert.match(await run(process.execPath, `bundle/${file}`), /^\d+\n$/);
    }
  });

  await t.test("under OpenTelemetry, which sees no lease id", async () => {
    await install(
      "@opentelemetry/api@1.10.0",
      "@opentelemetry/instrumentation-http@0.303.0",
      "@opentelemetry/sdk-trace@3.2.0",
    );
    writeFileSync(join(project, "traced.cjs"), TRACED);
    assert.equal(await run(process.execPath, "traced.cjs"), "/ordinary\n");
  });

  await t.test("under global-agent, whose proxy gets no request of the client", async (t) => {
    const proxied: unknown[] = [];
    const proxy = createServer((request, response) => {
      proxied.push(request.url);
      response.writeHead(403).end();
    });
    await once(proxy.listen(0, "127.0.0.1"), "listening");
    t.after(() => proxy.close());

    await install("global-agent@4.1.11");
    writeFileSync(join(project, "proxied.cjs"), LOCK_AND_GET);
    const { port } = proxy.address() as AddressInfo;
    const setting = `GLOBAL_AGENT_HTTP_PROXY=http://127.0.0.1:${port}`;
    await run("env", setting, process.execPath, "--require=global-agent/bootstrap", "proxied.cjs");
    assert.deepEqual(proxied, [`${env.PAWL_URL}/ordinary`]);
  });

  await t.test("under nock, which mocks one acquire and forwards cancelled ones", async () => {
    await install("nock@15.0.7");
    writeFileSync(join(project, "cancelled.mjs"), CANCELLED_UNDER_NOCK);
    await run(process.execPath, "cancelled.mjs");
  });

  await t.test("under Jest", async () => {
    await install("jest@30.5.2");
    writeFileSync(join(project, "locks.test.cjs"), JEST_TEST);
    await run("node_modules/.bin/jest", "--runInBand", "--testMatch", "**/*.test.cjs");
  });

  await t.test("with the licence of the parser that it bundles", () => {
    const bundle = join(project, "node_modules/@pawl/client/dist/event-parser.js");
    const licence = readFileSync(join(PACKAGE, "node_modules/eventsource-parser/LICENSE"), "utf8");
    assert.ok(readFileSync(bundle, "utf8").includes(licence.trim()));
  });

  // NestJS projects have this setting.
  await t.test("with TypeScript's module: commonjs", async () => {
    await install(...pinned("typescript", "@types/node"));
    writeFileSync(join(project, "nest.cts"), TYPESCRIPT);

    const options = ["--strict", "--target", "es2021", "--module", "commonjs", "--types", "node"];
    await run("node_modules/.bin/tsc", ...options, "nest.cts");
    assert.match(await run(process.execPath, "nest.cjs"), /^\d+\n$/);
  });

  await t.test("the README's code compiles and runs", async () => {
    await install(...pinned("node-cron", "@types/node"));

    const names = [...readme.matchAll(/```ts\n(.*?)```/gs)].map(([, code = ""], index) => {
      // A schedule would keep its process alive.
      const end = code.includes("cron.schedule") ? "await cron.shutdown();" : "";
      writeFileSync(join(project, `${index}.ts`), code + end);
      return index;
    });
    assert.ok(names.length > 0);

    const options = ["--strict", "--target", "es2022", "--module", "nodenext", "--types", "node"];
    const files = names.map((name) => `${name}.ts`);
    await run(join(PACKAGE, "node_modules/.bin/tsc"), ...options, ...files);
    for (const name of names) {
      await run(process.execPath, `${name}.js`);
    }
  });

  await t.test("the README's job counts for the next day just before midnight", async () => {
    const [, code] = /## Jobs and leaders\s+```ts\n(.*?)\nconst shutdown/s.exec(readme) ?? [];
    const repeat =
      'await locks.once("report", () => console.log("again"), { occurrence: "2040-01-31" });';
    writeFileSync(join(project, "midnight.ts"), code + repeat);

    const clock = ["TZ=Asia/Tokyo", "faketime", "-m", "--exclude-monotonic", "2040-01-30 23:59:51"];
    const output = await run("env", "PAWL_URL=memory:", ...clock, process.execPath, "midnight.ts");
    assert.equal(output, "reporting\n");
  });
});

/** Returns the packages in the versions with which the client is developed. */
function pinned(...names: string[]): string[] {
  const { devDependencies } = JSON.parse(readFileSync(join(PACKAGE, "package.json"), "utf8"));
  return names.map((name) => `${name}@${devDependencies[name]}`);
}
