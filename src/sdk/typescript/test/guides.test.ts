import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { PACKAGE, REPOSITORY, run } from "./support.js";

test("the tabs do what the guides say", async () => {
  const driver = `${REPOSITORY}tests/sdk/guides.py`;
  const directory = `${PACKAGE}/build/guides`;
  await run("python3", [driver, "write", "ts", directory]);

  const project = {
    extends: "../../tsconfig.json",
    compilerOptions: { rootDir: ".", outDir: "out", declaration: false, types: ["node"] },
    include: ["*.ts"],
  };
  await writeFile(`${directory}/tsconfig.json`, JSON.stringify(project));
  const tsc = `${PACKAGE}/node_modules/.bin/tsc`;
  await run(tsc, ["--project", directory]).catch((error) => assert.fail(error.stdout));
  await run("python3", [driver, "run", "node", `${directory}/out/main.js`]);
});
