// Keeps an open list or key up to date, and tells an editor that the key has changed. It polls the
// revisions, and reads the page again only if they differ from those that are shown.
"use strict";

(() => {
  const POLL_MS = 1000;
  const TIMEOUT_MS = 20000;
  const PAUSE_MS_MAX = 15000;
  const PAUSE_FACTOR = 5; // a slow cluster is asked less often
  const LEASE_MS = 5000; // a lease's remaining time changes without a new revision
  let leaseReadAt = performance.now();
  // While polls fail or pause, the cluster may be restored, and use the same revisions for other data.
  let hasMissedPolls = false;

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
    const word = revision === "0" ? "deleted" : "written";
    if (change.textContent !== word) change.textContent = word;
    notice.firstElementChild.hidden = revision === base;
  }
  async function checkPeek(head) {
    const { key } = await readRevisions(head.dataset.url);
    if (key === head.dataset.seen && !hasMissedPolls) return;
    const html = await (await get(head.querySelector("a").href, { "HX-Target": "peek" })).text();
    if (!head.isConnected) return; // the user has closed the panel, or moved to another key
    const peek = head.parentElement;
    Idiomorph.morph(peek, html, { morphStyle: "innerHTML" });
    htmx.trigger(peek, "htmx:load");
  }
  async function readRevisions(url) {
    const revisions = await (await get(url)).json();
    if (revisions.failure) throw new Error(revisions.failure);
    return revisions;
  }
  async function checkPane(chip) {
    const url = new URL(chip.dataset.url, location.href);
    const lease = document.getElementById("lease-time");
    if (lease && performance.now() - leaseReadAt > LEASE_MS) {
      leaseReadAt = performance.now();
      url.searchParams.set("lease", lease.dataset.lease);
    }
    const revisions = await readRevisions(url);
    if (revisions.lease) lease.textContent = revisions.lease;
    const notice = document.getElementById("edit-notice");
    const revision = revisions[chip.dataset.follows];
    if (notice) warnEditor(notice, revision);
    else if ((revision !== chip.dataset.seen || hasMissedPolls) && chip.isConnected) {
      await refresh(chip);
      if (chip.dataset.seen === "0") chip.dataset.seen = revision;
    }
    htmx.trigger(document.body, "keys:revision", { revision: revisions.store, hasMissedPolls });
  }
  async function poll() {
    const began = performance.now();
    const chip = document.querySelector("#live[data-follows]");
    const peek = document.querySelector("#peek [data-url]");
    if ((chip || peek) && !document.hidden) {
      const failure = await Promise.all([chip && checkPane(chip), peek && checkPeek(peek)]).then(
        () => "",
        (error) => error.message.replace(/\.?$/, "."),
      );
      htmx.trigger(document.body, "live:result", { failure });
      hasMissedPolls = Boolean(failure);
    }
    hasMissedPolls ||= document.hidden;
    const pause = Math.min(PAUSE_MS_MAX, PAUSE_FACTOR * (performance.now() - began));
    setTimeout(poll, Math.max(POLL_MS, pause));
  }
  setTimeout(poll, POLL_MS);
})();
