// Shows new orders from the event stream, and the chat from the WebSocket.

const RECONNECT_MS = 2000;
const input = /** @type {HTMLInputElement} */ (document.getElementById("chat"));

/** @param {string} text */
function show(text) {
  const item = document.createElement("li");
  item.textContent = text;
  document.getElementById("feed")?.prepend(item);
}

function followOrders() {
  const orders = new EventSource("/live/orders");
  orders.addEventListener("message", (event) => show(`Sold: ${event.data}`));
  // The browser reconnects by itself, but gives up after an error status such as 502.
  orders.addEventListener("error", () => {
    if (orders.readyState === EventSource.CLOSED) setTimeout(followOrders, RECONNECT_MS);
  });
}

/** @returns {WebSocket} */
function joinChat() {
  const socket = new WebSocket(`wss://${location.host}/live/chat`);
  socket.addEventListener("message", (event) => {
    input.disabled = false;
    if (event.data) show(event.data);
  });
  socket.addEventListener("close", () => {
    input.disabled = true;
    setTimeout(() => (chat = joinChat()), RECONNECT_MS);
  });
  return socket;
}

followOrders();
let chat = joinChat();

input.addEventListener("keydown", (event) => {
  if (event.key !== "Enter") return;
  chat.send(input.value);
  input.value = "";
});

document.getElementById("like")?.addEventListener("click", async () => {
  const response = await fetch("/live/likes", { method: "POST" });
  show(`${(await response.json()).likes} likes`);
});
