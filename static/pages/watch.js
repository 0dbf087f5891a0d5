// The WebSocket of the watch page. The browser sends its position when it connects, so that a
// reconnect misses no events and adding a range doesn't clear the list. It acknowledges each frame,
// so that the server never sends more than it can display.
"use strict";

(() => {
  const ROWS_MAX = 300;
  const RETRY_MS = 2000;
  const RETRY_FULL_MS = 10_000;
  const ANNOUNCE_MS = 10_000;
  // Close codes after which the htmx extension reconnects automatically.
  const RETRIED = [1006, 1011, 1012, 1013];
  const STOPPED = {
    4400: "stopped: invalid range",
    4401: "stopped: the session has ended, sign in again",
    4403: "stopped: permission denied",
  };
  const FULL = {
    4513: "waiting: too many watches are open on this console",
    4529: "waiting: you have too many watches open, close one",
  };
  let isFull = false;
  let socket = null;
  let lastPosition = null;

  htmx.config.wsReconnectDelay = (attempts) =>
    Math.min(250 * 2 ** attempts, 8000) * (0.5 + Math.random() / 2);

  const all = (selector) => [...document.querySelectorAll(selector)];
  const isWatchEvent = (event) =>
    event.target instanceof Element && event.target.matches("[data-watch]");
  const counts = () => document.getElementById("watch-counts");
  const rows = () => document.getElementById("watch-rows");
  const isPaused = () => all('[data-watch-pause][aria-pressed="true"]').length > 0;

  function showStatus(state, label) {
    const chips = document.getElementById("watch-chips");
    const [first, ...others] = chips.children;
    others.forEach((other) => other.remove());
    first.className = "chip live-chip";
    first.dataset.live = state;
    first.querySelector(".live-text").textContent = label;
  }

  // The server sends a row again when it has folded more changes into it. The new row replaces the
  // earlier one, unless that is open. While the user points at the list, the row keeps its place,
  // so that a click doesn't hit another key.
  function replaceRows() {
    const keepsPlaces = rows().matches(":hover");
    const newest = new Map();
    for (const row of all("#watch-rows > [data-fold]")) {
      const newer = newest.get(row.dataset.fold);
      if (!newer) {
        newest.set(row.dataset.fold, row);
      } else if (!row.matches(":has([open]), :focus-within")) {
        if (keepsPlaces) row.replaceWith(newer);
        else row.remove();
      }
    }
  }

  // The list outlasts a change of the filters, so the rows of hidden keys are removed here.
  document.addEventListener("htmx:afterSwap", () => {
    const values = (name) => all(`#hide [name=${name}]`).map((input) => input.value);
    const [keys, prefixes] = [values("hide"), values("hide_prefix")];
    for (const row of all("#watch-rows > [data-key]")) {
      const key = row.dataset.key;
      if (keys.includes(key) || prefixes.some((prefix) => key.startsWith(prefix))) row.remove();
    }
  });

  document.addEventListener("htmx:wsOpen", (event) => {
    if (!isWatchEvent(event)) return;
    socket = event.detail.socketWrapper;
    if (!isFull) showStatus("poll", "connecting");
    all("[data-without-script]").forEach((element) => {
      element.hidden = true;
    });
    socket.send(
      JSON.stringify({ page: counts().dataset.position, had: lastPosition, pause: isPaused() }),
    );
  });
  document.addEventListener("htmx:wsClose", (event) => {
    if (!isWatchEvent(event) || !event.target.isConnected) return;
    const code = event.detail.event.code;
    if (STOPPED[code]) {
      showStatus("off", STOPPED[code]);
      return;
    }
    isFull = code in FULL;
    if (isFull) {
      showStatus("poll", FULL[code]);
      setTimeout(event.detail.socketWrapper.reconnect, RETRY_FULL_MS);
      return;
    }
    const from = JSON.parse(lastPosition || counts().dataset.position).at.map(([, , revision]) =>
      BigInt(revision),
    );
    showStatus("poll", `resuming from ${from.reduce((a, b) => (a < b ? a : b))}`);
    if (!RETRIED.includes(code)) setTimeout(event.detail.socketWrapper.reconnect, RETRY_MS);
  });
  document.addEventListener("htmx:wsAfterMessage", (event) => {
    if (!isWatchEvent(event)) return;
    isFull = false;
    lastPosition = counts().dataset.position;
    replaceRows();
    // A full list keeps the note that says how many events didn't fit.
    const kept = rows().children[ROWS_MAX]?.matches(".note") ? ROWS_MAX + 1 : ROWS_MAX;
    while (rows().children.length > kept) rows().lastElementChild.remove();
    event.detail.socketWrapper.send('{"ack": 1}');
  });

  // Show the error for an invalid new range above the list, and keep the list.
  document.addEventListener("htmx:beforeSwap", (event) => {
    const detail = event.detail;
    if (detail.xhr.status !== 400 || !detail.requestConfig.elt.closest("#watch-head")) return;
    detail.target = document.getElementById("watch-head");
    detail.selectOverride = "#watch-head";
  });

  document.addEventListener("click", (event) => {
    const target = event.target instanceof Element ? event.target : null;
    const pause = target && target.closest("[data-watch-pause]");
    if (target && target.closest("[data-watch-clear]")) {
      rows().replaceChildren();
      socket?.send('{"clear": 1}');
    }
    if (!pause) return;
    const paused = !isPaused();
    pause.setAttribute("aria-pressed", String(paused));
    pause.querySelector(".label").textContent = paused ? "Resume" : "Pause";
    if (socket) socket.send(JSON.stringify({ pause: paused }));
  });

  // For screen readers, announce the number of new events instead of every row.
  let announced = 0n;
  setInterval(() => {
    if (!lastPosition) return;
    const seen = JSON.parse(lastPosition).counted.reduce((sum, count) => sum + BigInt(count), 0n);
    const status = document.getElementById("watch-status");
    if (status && seen > announced) status.textContent = `New events: ${seen - announced}`;
    announced = seen;
  }, ANNOUNCE_MS);
})();
