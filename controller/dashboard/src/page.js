// Keeps the page current. The server sends differences of the view's HTML; only changed nodes are touched, so focus, scrolling and selections stay.
"use strict";

const [main, statusLine, search, pause, theme] = ["main", "status", "search", "pause", "theme"].map((id) => document.getElementById(id));
const timeFormat = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
let updates;

function showLocalTimes(root) {
  for (const time of root.querySelectorAll("time")) time.textContent = timeFormat.format(Number(time.dataset.ms));
}

function updateNode(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType === Node.TEXT_NODE) {
    if (getSelection().isCollapsed || !getSelection().containsNode(old, true)) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  updateChildren(old, fresh);
}

function updateChildren(parent, fresh) {
  const wanted = [...fresh.childNodes];
  const ids = new Set(wanted.map((node) => node.id));
  for (const child of [...parent.children]) if (child.id && !ids.has(child.id)) child.remove();
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index] ?? null;
    if (old?.nodeName === node.nodeName && old.id === node.id) updateNode(old, node);
    else parent.insertBefore(node, old);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

// Hidden tabs disconnect, because a browser opens only six connections to a server.
function connect() {
  updates?.close();
  statusLine.textContent = pause.ariaPressed === "true" ? "paused" : "";
  if (document.hidden || pause.ariaPressed === "true" || location.pathname === "/action") return;
  let pieces = [];
  const source = (updates = new EventSource("/updates" + location.pathname + location.search));
  source.onopen = () => (statusLine.textContent = "live");
  source.onerror = () => {
    statusLine.textContent = "no connection; this view is old";
    if (source.readyState === EventSource.CLOSED) setTimeout(connect, 5000);
  };
  source.onmessage = ({ data }) => {
    const html = JSON.parse(data).flatMap((edit) => (Array.isArray(edit) ? pieces.slice(...edit) : edit)).join("");
    pieces = html.match(/[^>\n]*[>\n]/g);
    const { body } = new DOMParser().parseFromString(html, "text/html");
    showLocalTimes(body);
    updateChildren(main, body);
  };
}

pause.onclick = () => {
  pause.ariaPressed = String(pause.ariaPressed !== "true");
  connect();
};

theme.onclick = () => {
  const root = document.documentElement;
  localStorage.theme = root.dataset.theme = getComputedStyle(root).colorScheme === "dark" ? "light" : "dark";
};

document.onkeydown = (event) => {
  const row = event.target.closest("tbody tr");
  const next = { "/": search, ArrowDown: row?.nextElementSibling?.querySelector("a"), ArrowUp: row?.previousElementSibling?.querySelector("a") }[event.key];
  if (!next || event.target.matches("input") || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  next.focus();
};

document.documentElement.dataset.theme = localStorage.theme ?? "";
document.onvisibilitychange = connect;
showLocalTimes(main);
connect();
