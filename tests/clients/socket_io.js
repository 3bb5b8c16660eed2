// Two Socket.IO servers that broadcast to each other's clients through the cache. Arguments: port,
// adapter (classic or sharded).
const assert = require("node:assert/strict");
const { createServer } = require("node:http");
const { once } = require("node:events");
const { Server } = require("socket.io");
const { io: connect } = require("socket.io-client");
const { createAdapter, createShardedAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");

const port = Number(process.argv[2]);
const adapters = { classic: createAdapter, sharded: createShardedAdapter };
const adapterOf = adapters[process.argv[3]];

async function client() {
  const one = createClient({ socket: { port, host: "127.0.0.1" } });
  one.on("error", (error) => { throw error; });
  await one.connect();
  return one;
}

async function server() {
  const [publisher, subscriber] = [await client(), await client()];
  const http = createServer();
  const io = new Server(http, { adapter: adapterOf(publisher, subscriber) });
  io.on("connection", (socket) => {
    socket.on("join", (room, done) => { socket.join(room); done(); });
    socket.on("say", (room, text) => socket.to(room).emit("said", text));
    socket.on("ask", (done) => done(`answer of ${socket.id}`));
  });
  http.listen(0, "127.0.0.1");
  await once(http, "listening");
  return { io, url: `http://127.0.0.1:${http.address().port}` };
}

async function user(url) {
  const socket = connect(url, { transports: ["websocket"], forceNew: true });
  await new Promise((resolve) => socket.on("connect", resolve));
  return socket;
}

const heard = (socket, event) => new Promise((resolve) => socket.once(event, resolve));

// The other server's subscription may still be in flight, so repeat the message until it arrives.
async function untilHeard(socket, event, say) {
  const answer = heard(socket, event);
  const timer = setInterval(say, 100);
  say();
  const text = await answer;
  clearInterval(timer);
  return text;
}

async function main() {
  const servers = [await server(), await server()];
  const users = [await user(servers[0].url), await user(servers[1].url)];
  await users[0].emitWithAck("join", "tea");
  await users[1].emitWithAck("join", "tea");

  const say = () => users[0].emit("say", "tea", "hello");
  assert.equal(await untilHeard(users[1], "said", say), "hello");
  const all = () => servers[1].io.emit("news", { text: "for all", bytes: Buffer.from([1, 2]) });
  const news = await untilHeard(users[0], "news", all);
  assert.equal(news.text, "for all");
  assert.ok(Buffer.from([1, 2]).equals(news.bytes));

  // Requests and responses between the servers.
  const found = await servers[0].io.in("tea").fetchSockets();
  assert.deepEqual(found.map((s) => s.id).sort(), users.map((s) => s.id).sort());
  const answers = await servers[0].io.timeout(5000).emitWithAck("question").catch(() => null);
  assert.equal(answers, null, "no user answers this");
  users.forEach((one, n) => one.on("question", (done) => done(n)));
  const both = await servers[0].io.timeout(5000).emitWithAck("question");
  assert.deepEqual(both.sort(), [0, 1]);
  servers[1].io.on("ping", (done) => done("pong"));
  const pong = await servers[0].io.serverSideEmitWithAck("ping");
  assert.deepEqual(pong, ["pong"]);
  servers[0].io.in(users[1].id).disconnectSockets(true);
  assert.equal(await heard(users[1], "disconnect"), "io server disconnect");

  users[0].close();
  // The Redis clients stay open: destroying them rejects commands that the adapters do not await.
  for (const { io } of servers) await io.close();
  console.log("ok");
}

main().then(() => process.exit(0), (error) => { console.error(error); process.exit(1); });
