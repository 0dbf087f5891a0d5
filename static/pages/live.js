// Keeps an open list or key up to date, and tells an editor that the key has changed. It polls the
// revisions, and reads the page again only if they differ from those that are shown.
"use strict";

(() => {
  const POLL_MS = 1000;
  const PAUSE_MS_MAX = 15000;
  const PAUSE_FACTOR = 5; // a slow cluster is asked less often
  const USER_INPUT = "input:not([type=hidden]), textarea, option";

  // --- change only what differs, so that focus, selection and scroll positions stay ---------------
  // Idiomorph pairs elements by id, and others by tag. So an element needs an id if it must never
  // become another one: a row with a checkbox, or a link that htmx handles.
  // A fresh page has such an element without the content that htmx has loaded into it.
  const isLoadedOnce = (node) => node.id && node.getAttribute("hx-trigger") === "load";
  const callbacks = {
    beforeNodeMorphed(node, fresh) {
      if (isLoadedOnce(node) && node.id === fresh.id) return false;
      if (node.dataset?.revision !== fresh.dataset?.revision) flash(node);
      return !node.isEqualNode(fresh);
    },
    afterNodeAdded(node) {
      if (node.dataset?.revision) flash(node);
    },
    beforeAttributeUpdated(name, element, change) {
      if (["value", "checked", "selected"].includes(name)) return !element.matches(USER_INPUT);
      if (name === "hidden") return change === "remove"; // scripts show their controls
      if (name === "tabindex") return change === "update"; // keys.js makes the title focusable
      return name !== "open";
    },
  };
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
    Idiomorph.morph(pane, fresh, { callbacks });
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
