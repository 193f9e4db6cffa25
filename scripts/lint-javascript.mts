/**
 * Runs Biome on every JavaScript and TypeScript file that git does not ignore, and tsc on those
 * that are not tests. Neither checks the files that biome.json names after a `!`. Do not add a new
 * file there.
 *
 * `scripts/test-clients --lint typescript` installs the tools and runs this script.
 */

import { execFileSync, spawnSync } from "node:child_process";
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, resolve } from "node:path";

const SOURCE = /\.([cm]?[jt]s|[jt]sx)$/;
const TEST = /(^|\/)tests?\/|\.test\.\w+$/;

const CLIENT = "clients/typescript";
const TOOLS = `${CLIENT}/node_modules/.bin`;
const PROJECT = "target/tsc/tsconfig.json";

/** Returns the files that Biome does not check. */
function readExclusions(): string[] {
  const patterns: string[] = JSON.parse(readFileSync("biome.json", "utf8")).files.includes;
  return patterns.filter((pattern) => pattern.startsWith("!")).map((pattern) => pattern.slice(1));
}

function findSources(exclusions: string[]): string[] {
  const listFiles = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
  const names = execFileSync("git", listFiles, { encoding: "utf8" }).split("\0");

  // git also lists a file that has been deleted.
  return names
    .filter((name) => SOURCE.test(name) && existsSync(name))
    .filter((name) => !TEST.test(name) && !exclusions.includes(name));
}

/** Writes a project for both Node.js and browsers. The client's build allows only Node.js. */
function writeProject(sources: string[]): void {
  const compilerOptions = {
    checkJs: true,
    module: "preserve",
    moduleDetection: "force",
    lib: ["esnext", "dom"],
    typeRoots: [resolve(CLIENT, "node_modules/@types")],
    paths: {
      "@pawl/client": [resolve(CLIENT, "src/index.ts")],
      "@pawl/client/*": [resolve(CLIENT, "src/*.ts")],
      // The demo serves its scripts at the root.
      "/*": [resolve("demo-app/src/bank/page/*")],
    },
  };
  const files = sources.map((name) => resolve(name));
  const base = resolve(CLIENT, "tsconfig.json");

  mkdirSync(dirname(PROJECT), { recursive: true });
  writeFileSync(PROJECT, JSON.stringify({ extends: base, compilerOptions, files, include: [] }));
}

function checkTypes(): boolean {
  const exclusions = readExclusions();
  writeProject(findSources(exclusions));

  const { status, stdout, error } = spawnSync(`${TOOLS}/tsc`, ["--project", PROJECT], {
    encoding: "utf8",
    stdio: ["ignore", "pipe", "inherit"],
  });
  if (error) {
    throw error;
  }

  // tsc also checks an excluded file if another imports it. A finding's further lines are indented.
  const findings = stdout.split(/^(?=\S)/m).filter(Boolean);
  const relevant = findings.filter(
    (text) => !exclusions.some((name) => text.startsWith(`${name}(`)),
  );
  process.stdout.write(relevant.join(""));
  return status === 0 || (findings.length > 0 && relevant.length === 0);
}

process.chdir(dirname(import.meta.dirname));
const biome = spawnSync(`${TOOLS}/biome`, ["ci", "--error-on-warnings"], { stdio: "inherit" });
const areTypesValid = checkTypes();
process.exitCode = biome.status === 0 && areTypesValid ? 0 : 1;
