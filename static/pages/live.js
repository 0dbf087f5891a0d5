// Keeps an open list or key up to date, and tells an editor that the key has changed. It polls the
// revisions, and reads the page again only if they differ from those that are shown.
"use strict";

(() => {
  const POLL_MS = 1000;
  const TIMEOUT_MS = 20000;
  const PAUSE_MS_MAX = 15000;
  const PAUSE_FACTOR = 5; // a slow cluster is asked less often

  async function get(url, more) {
    const headers = { "HX-Request": "true", "X-Without-Tree": "1", "X-Refresh": "1", ...more };
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    const response = await fetch(url, { headers, signal }).catch(() => null);
    if (response?.status === 401) throw new Error("Your session has ended. Sign in again.");
    if (!response) throw new Error("The console doesn't respond.");
    if (!response.ok) throw new Error(`The request failed with status ${response.status}.`);
    return response;
  }
  async function refresh(chip) {
    const url = location.href;
    const html = await (await get(url)).text();
    const page = new DOMParser().parseFromString(html, "text/html");
    const fresh = page.getElementById("pane");
    if (!chip.isConnected || url !== location.href || !fresh) return; // the user has opened something else
    const pane = document.getElementById("pane");
    const deletions = document.getElementById("last-deletions");
    Idiomorph.morph(pane, fresh);
    const [bar, freshBar] = [document, page].map((root) => root.getElementById("reveal"));
    if (bar && freshBar && bar.hidden !== freshBar.hidden) bar.replaceWith(freshBar);
    htmx.process(pane);
    htmx.trigger(pane, "htmx:load");
    if (!deletions?.isConnected) return;
    const response = await get(deletions.getAttribute("hx-get"), { "HX-Target": deletions.id });
    Idiomorph.morph(deletions, await response.text(), { morphStyle: "innerHTML" });
  }
  function warnEditor(notice, revision) {
    const base = notice.closest("form").elements.base.value;
    const change = notice.querySelector("[data-fact]");
    const word = revision === "0" ? "deleted" : "changed";
    if (change.textContent !== word) change.textContent = word;
    notice.firstElementChild.hidden = revision === base;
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
      const failure = await check(chip).catch((error) => error.message.replace(/\.?$/, "."));
      htmx.trigger(document.body, "live:result", { failure });
    }
    const pause = Math.min(PAUSE_MS_MAX, PAUSE_FACTOR * (performance.now() - began));
    setTimeout(poll, Math.max(POLL_MS, pause));
  }
  setTimeout(poll, POLL_MS);
})();
