// Keeps an open list or key up to date, and tells an editor that the key has changed. It polls the
// revisions, and reads the page again only if they differ from those that are shown.
"use strict";

(() => {
  const POLL_MS = 1000;
  const PAUSE_MS_MAX = 15000;
  const PAUSE_FACTOR = 5; // a slow cluster is asked less often

  // --- change only what differs, so that focus, selection and scroll positions stay ---------------
  const USER_STATE = new Set(["open", "hidden", "tabindex"]);
  const identity = (node) =>
    [node.nodeName, node.id, node.dataset?.row, node.classList?.[0]].join("\n");

  function patch(node, fresh) {
    if (node.isEqualNode(fresh)) return;
    if (node.dataset.revision !== fresh.dataset.revision) flash(node);
    for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
      const value = fresh.getAttribute(name);
      if (USER_STATE.has(name) || value === node.getAttribute(name)) continue;
      if (value === null) node.removeAttribute(name);
      else node.setAttribute(name, value);
    }
    const unused = new Map();
    for (const child of node.children)
      unused.set(identity(child), [...(unused.get(identity(child)) ?? []), child]);
    const pairs = [...fresh.childNodes].map((child) => [
      unused.get(identity(child))?.shift(),
      child,
    ]);
    const texts = [...node.childNodes].filter((child) => !(child instanceof Element));
    for (const child of [...texts, ...[...unused.values()].flat()]) child.remove();
    let next = node.firstChild;
    for (const [old, child] of pairs) {
      if (old && old === next) next = next.nextSibling;
      else node.insertBefore(old ?? child, next);
      if (old) patch(old, child);
      else if (child.dataset?.revision) flash(child);
    }
  }
  function flash(element) {
    if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
    const color = getComputedStyle(element).getPropertyValue("--warn-soft");
    element.animate({ backgroundColor: [color, "transparent"] }, 2000);
  }

  // --- polling ------------------------------------------------------------------------------------
  async function get(url) {
    const headers = { "HX-Request": "true", "X-Without-Tree": "1", "X-Refresh": "1" };
    const response = await fetch(url, { headers });
    if (response.status === 401) throw new Error("Your session has ended. Sign in again.");
    if (!response.ok) throw new Error(`The console responded with status ${response.status}.`);
    return response;
  }
  async function refresh(chip) {
    const url = location.href;
    const html = await (await get(url)).text();
    const page = new DOMParser().parseFromString(html, "text/html");
    const fresh = page.getElementById("pane");
    if (!chip.isConnected || url !== location.href || !fresh) return; // the user has opened something else
    const pane = document.getElementById("pane");
    patch(pane, fresh);
    const [bar, freshBar] = [document, page].map((root) => root.getElementById("reveal"));
    if (bar && freshBar && bar.hidden !== freshBar.hidden) bar.replaceWith(freshBar);
    htmx.process(pane);
    htmx.trigger(pane, "htmx:load");
  }
  function warnEditor(notice, revision) {
    const base = notice.closest("form").elements.base.value;
    const change = notice.querySelector("[data-fact]");
    const word = revision === "0" ? "deleted" : "changed";
    if (change.textContent !== word) change.textContent = word;
    notice.firstElementChild.hidden = revision === base;
  }
  function setStatus(chip, failure) {
    const label = chip.querySelector(".live-text");
    const text = failure ? "Not updating" : "Live";
    if (label.textContent !== text) label.textContent = text;
    chip.dataset.live = failure ? "poll" : "on";
    chip.title = failure;
  }
  async function check(chip) {
    const revisions = await (await get(chip.dataset.url)).json();
    if (revisions.failure) throw new Error(revisions.failure);
    const notice = document.getElementById("edit-notice");
    const revision = revisions[chip.dataset.follows];
    if (notice) warnEditor(notice, revision);
    else if (revision !== chip.dataset.seen && chip.isConnected) {
      await refresh(chip);
      if (chip.dataset.seen === "0") chip.dataset.seen = revision;
    }
    htmx.trigger(document.body, "keys:revision", { revision: revisions.store });
  }
  async function poll() {
    const began = performance.now();
    const chip = document.querySelector("#live[data-follows]");
    if (chip && !document.hidden) {
      await check(chip).then(
        () => setStatus(chip, ""),
        (error) => setStatus(chip, error.message),
      );
    }
    const pause = Math.min(PAUSE_MS_MAX, PAUSE_FACTOR * (performance.now() - began));
    setTimeout(poll, Math.max(POLL_MS, pause));
  }
  setTimeout(poll, POLL_MS);
})();
