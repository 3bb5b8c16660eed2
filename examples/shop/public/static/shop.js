// Shows new orders from the event stream, and the chat from the WebSocket.

const input = /** @type {HTMLInputElement} */ (document.getElementById("chat"));

/** @param {string} text */
function show(text) {
  const item = document.createElement("li");
  item.textContent = text;
  document.getElementById("feed")?.prepend(item);
}

new EventSource("/live/orders").addEventListener("message", (event) => show(`Sold: ${event.data}`));

const chat = new WebSocket(`wss://${location.host}/live/chat`);
chat.addEventListener("close", () => (input.disabled = true));
chat.addEventListener("message", (event) => {
  input.disabled = false;
  if (event.data) show(event.data);
});
input.addEventListener("keydown", (event) => {
  if (event.key !== "Enter") return;
  chat.send(input.value);
  input.value = "";
});

document.getElementById("like")?.addEventListener("click", async () => {
  const response = await fetch("/live/likes", { method: "POST" });
  show(`${(await response.json()).likes} likes`);
});
