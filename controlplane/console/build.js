// Bundles the console into dist/. With --check it fails instead if dist/ differs from the sources.

import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { basename } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const MAX_COMPRESSED_BYTES = 300_000;
/** Only the command line of js-yaml uses it. */
const NOT_BUNDLED = ["node_modules/argparse"];

/** The licences of the packages that the bundle may contain. */
function licenses() {
  const { packages } = JSON.parse(readFileSync("package-lock.json", "utf8"));
  const bundled = Object.entries(packages).filter(([path, entry]) => path && !entry.dev && !NOT_BUNDLED.includes(path));
  const notices = bundled.map(([path, { version }]) => {
    const file = readdirSync(path).find((name) => /^licen[cs]e/i.test(name));
    const text = readFileSync(`${path}/${file}`, "utf8").trim();
    return `==== ${path.replace("node_modules/", "")} ${version} ====\n\n${text}\n`;
  });
  return ["The Corelane console contains this third-party software.\n", ...notices].join("\n");
}

const { outputFiles } = await build({
  entryPoints: [
    { in: "src/main.tsx", out: "console" },
    { in: "src/style.css", out: "console" },
  ],
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2022",
  legalComments: "none",
  banner: { js: "/* Third-party licences: licenses.txt */" },
  preserveSymlinks: true,
  write: false,
});
const files = [
  ...outputFiles.map((file) => [basename(file.path), Buffer.from(file.contents)]),
  ...readdirSync("static").map((name) => [name, readFileSync(`static/${name}`)]),
  ["licenses.txt", Buffer.from(licenses())],
];

mkdirSync("dist", { recursive: true });
for (const [name, content] of files) {
  if (!process.argv.includes("--check")) {
    writeFileSync(`dist/${name}`, content);
  } else if (!content.equals(readFileSync(`dist/${name}`))) {
    console.error(`dist/${name} is outdated: run \`npm run build\` in controlplane/console`);
    process.exitCode = 1;
  }
}

const compressed = files.reduce((sum, [, content]) => sum + gzipSync(content).length, 0);
console.log(`the console has ${compressed} bytes compressed; the limit is ${MAX_COMPRESSED_BYTES}`);
if (compressed > MAX_COMPRESSED_BYTES) process.exitCode = 1;
