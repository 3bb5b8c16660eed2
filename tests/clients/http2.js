// Node as an HTTP/2 backend and client around the proxy. Usage: node http2.js BACKEND_PORT PROXY_PORT
"use strict";
const assert = require("assert");
const crypto = require("crypto");
const http2 = require("http2");
const { once } = require("events");

async function main([backendPort, proxyPort]) {
  const server = http2.createServer({ settings: { maxConcurrentStreams: 10 }, maxSessionMemory: 100 });
  server.on("stream", (stream) => {
    stream.respond({ ":status": 200 }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers({ "x-end": "yes" }));
    stream.pipe(stream);
  });
  await once(server.listen(backendPort, "127.0.0.1"), "listening");
  const session = http2.connect(`http://127.0.0.1:${proxyPort}`, { maxSessionMemory: 100 });
  const echo = async (length) => {
    const [body, parts] = [crypto.randomBytes(length), []];
    const stream = session.request({ ":method": "POST", ":path": "/" });
    stream.on("data", (part) => parts.push(part)).end(body);
    const [[trailers]] = await Promise.all([once(stream, "trailers"), once(stream, "end")]);
    assert(Buffer.concat(parts).equals(body) && trailers["x-end"] === "yes");
  };
  await Promise.all(Array.from({ length: 30 }, (_, n) => echo(n * 20000)));
  process.exit(0);
}

main(process.argv.slice(2));
