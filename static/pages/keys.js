// The tree of the key browser. Branches expand in place, and the keyboard follows the ARIA tree
// pattern. Without this script, every row is a plain link to a page with the same content.
"use strict";

(() => {
  const tree = () => document.querySelector("#tree [role=tree]");
  const items = () =>
    [...(tree()?.querySelectorAll("[role=treeitem]") ?? [])].filter((item) => item.offsetParent);
  const group = (item) => item.parentElement.querySelector(":scope > [role=group]");
  const parent = (item) =>
    item.parentElement.parentElement.closest("li")?.querySelector(":scope > [role=treeitem]");

  // --- the tree is a single tab stop -------------------------------------------------------------
  function setTabStop(item) {
    items().forEach((node) => {
      node.tabIndex = node === item ? 0 : -1;
    });
  }
  function resetTabStop() {
    if (!tree()) return;
    setTabStop(
      tree().querySelector(":focus") ?? tree().querySelector("[aria-current]") ?? items()[0],
    );
  }
  function focus(item) {
    if (!item) return;
    setTabStop(item);
    item.focus();
  }

  // --- open folders and the scroll position last as long as the browser tab ----------------------
  const FOLDERS_KEPT = 40;
  const nav = () => document.getElementById("tree");
  const stateName = () =>
    `keydeck-tree:${nav().dataset.url}:${new URLSearchParams(nav().dataset.options).get("sep")}`;
  const state = () => JSON.parse(sessionStorage.getItem(stateName())) ?? { open: [], top: 0 };
  function remember(change) {
    try {
      sessionStorage.setItem(stateName(), JSON.stringify({ ...state(), ...change }));
    } catch {
      // The storage quota is exceeded. The tree works without it.
    }
  }
  /** Remember how many pages of a folder are shown; 0 if it is closed. */
  function rememberPages(path, pages) {
    const others = state().open.filter(([other]) => other !== path);
    remember({ open: [...others, ...(pages ? [[path, pages]] : [])].slice(-FOLDERS_KEPT) });
  }
  const pagesOf = (path) => new Map(state().open).get(path) ?? 0;
  const pathOf = (item) => item.parentElement.dataset.path;
  document.addEventListener(
    "scroll",
    (event) => {
      if (event.target === nav() && !tree()?.ariaBusy) remember({ top: nav().scrollTop });
    },
    true,
  );

  // --- branches -----------------------------------------------------------------------------------
  const rowsOf = (list) => [...list.children];
  const foldersOf = (list) => [...list.querySelectorAll(":scope > li > [aria-expanded]")];
  const moreOf = (rows) => rows.at(-1)?.querySelector(":scope > [data-more]");

  async function fetchRows(list, more) {
    const query = new URLSearchParams(more?.search ?? nav().dataset.options);
    query.set("prefix", list.dataset.prefix);
    query.set("level", Number(list.previousElementSibling?.ariaLevel ?? 0) + 1);
    query.delete("pin"); // its revision may have been compacted by now
    const response = await fetch(`${nav().dataset.url}?${query}`, {
      headers: { "HX-Request": "true" },
    });
    if (!response.ok || response.headers.has("X-Failure")) throw new Error(response.status);
    const rows = document.createElement("ul");
    rows.innerHTML = await response.text();
    return rowsOf(rows);
  }
  const callbacks = {
    beforeNodeMorphed: (node, fresh) => !node.isEqualNode(fresh),
    beforeNodeRemoved: (node) => node.role !== "group",
    // This script owns the state of an item: expanded, current, tab stop.
    beforeAttributeUpdated: (name, element) => element.role !== "treeitem" || name === "href",
  };
  /** Show these rows. Rows with the same id stay, with their focus and their open folders. */
  function showRows(list, rows) {
    // The open folder or key may be on a page that isn't loaded.
    const current = rowsOf(list).find((row) => row.querySelector("[aria-current]"));
    if (current && moreOf(rows) && !rows.some((row) => row.id === current.id)) {
      current.dataset.ahead = "";
      rows.splice(-1, 0, current);
    }
    // Idiomorph would take rows that are already shown out of the page.
    const content = rows.map((row) => (row.isConnected ? row.cloneNode(true) : row));
    Idiomorph.morph(list, content, { morphStyle: "innerHTML", callbacks });
  }
  /** Read a level again, then the folders in it that are or should be open. */
  async function load(list) {
    if ("prefix" in list.dataset && !("fresh" in list.dataset)) {
      let rows = await fetchRows(list);
      for (let page = 1; page < pagesOf(list.dataset.prefix) && moreOf(rows); page++)
        rows = [...rows.slice(0, -1), ...(await fetchRows(list, moreOf(rows)))];
      showRows(list, rows);
    }
    delete list.dataset.fresh;
    const shown = foldersOf(list).filter((item) => group(item) || pagesOf(pathOf(item)));
    await Promise.allSettled(shown.map((item) => (group(item) ? load(group(item)) : open(item))));
    markCurrent();
  }
  async function open(item) {
    if (item.ariaExpanded !== "false" || group(item)) return;
    const list = document.createElement("ul");
    list.setAttribute("role", "group");
    list.id = item.dataset.group;
    list.dataset.prefix = pathOf(item);
    item.after(list);
    item.classList.add("busy");
    try {
      await load(list);
    } catch (error) {
      list.remove();
      throw error;
    } finally {
      item.classList.remove("busy");
    }
    item.setAttribute("aria-owns", list.id);
    item.ariaExpanded = "true";
    rememberPages(pathOf(item), pagesOf(pathOf(item)) || 1);
  }
  /** Open a folder for the user. If that fails, its page explains why. */
  const expand = (item) => open(item).catch(() => location.assign(item.href));
  function close(item) {
    if (item.ariaExpanded !== "true") return;
    if (group(item).contains(document.activeElement)) focus(item);
    group(item).remove();
    item.removeAttribute("aria-owns");
    item.ariaExpanded = "false";
    rememberPages(pathOf(item), 0);
    resetTabStop();
  }
  async function loadMore(item) {
    const list = item.closest("ul");
    const rows = await fetchRows(list, item).catch(() => location.assign(item.href));
    if (!rows) return;
    const paths = new Set(rows.map((row) => row.dataset.path));
    const earlier = rowsOf(list).filter(
      ({ dataset }) => dataset.path && !paths.has(dataset.path) && !("ahead" in dataset),
    );
    showRows(list, [...earlier, ...rows]);
    rememberPages(list.dataset.prefix, (pagesOf(list.dataset.prefix) || 1) + 1);
    focus(list.children[earlier.length].firstElementChild);
    markCurrent();
  }

  // --- the tree follows the pane and the cluster -------------------------------------------------
  function currentPath() {
    const { key, folder } = document.getElementById("pane")?.dataset ?? {};
    return key ?? folder ?? "";
  }
  function markCurrent() {
    const matches = items().filter((item) => pathOf(item) === currentPath());
    // A folder and a key can have the same name. The key is inside the folder.
    const current = matches.at(document.querySelector("#pane[data-key]") ? -1 : 0);
    for (const item of items()) {
      item.classList.toggle("current", item === current);
      item.ariaCurrent = item === current ? "true" : null;
    }
    resetTabStop();
  }
  /** Add the row that leads to the open key or folder, if it is on a page that isn't loaded. */
  async function addCurrentRow(list) {
    const path = currentPath();
    const leadsThere = ({ dataset, firstElementChild }) =>
      dataset.path === path || (firstElementChild.ariaExpanded && path.startsWith(dataset.path));
    const isMissing = () => moreOf(rowsOf(list)) && !rowsOf(list).some(leadsThere);
    if (!isMissing() || path === list.dataset.prefix || !path.startsWith(list.dataset.prefix))
      return;
    const search = `${nav().dataset.options}&${new URLSearchParams({ key: path })}`;
    const [row] = await fetchRows(list, { search });
    row.dataset.ahead = ""; // it stays below the loaded pages until its own page is loaded
    if (leadsThere(row) && isMissing()) list.lastElementChild.before(row);
  }
  /** Open the folders around the open key or folder, and scroll to it if it is out of sight. */
  async function revealCurrent() {
    for (let list = tree(); list; ) {
      await addCurrentRow(list).catch(() => {});
      const item = foldersOf(list).find((folder) => currentPath().startsWith(pathOf(folder)));
      if (!item) break;
      await open(item).catch(() => {});
      rememberPages(pathOf(item), pagesOf(pathOf(item)) || 1);
      list = group(item);
    }
    markCurrent();
    const row = tree()?.querySelector("[aria-current]")?.getBoundingClientRect();
    const box = nav()?.getBoundingClientRect();
    if (row && (row.top < box.top || row.bottom > box.bottom))
      nav().scrollTop += row.top - box.top - box.height / 2;
  }
  async function restoreTree() {
    const root = tree();
    if (!root) return;
    root.ariaBusy = "true";
    shownRevision = nav().dataset.revision;
    resetTabStop();
    await load(root).catch(() => {});
    if (!root.isConnected) return;
    nav().scrollTop = state().top;
    root.ariaBusy = null;
    await revealCurrent();
  }
  const REFRESH_MS = 2000;
  let shownRevision = null;
  let refreshAt = 0;
  document.addEventListener("keys:revision", async ({ detail }) => {
    const began = performance.now();
    if (detail.hasMissedPolls) shownRevision = null;
    if (!tree()?.offsetParent || tree().ariaBusy) return;
    if (detail.revision === shownRevision || began < refreshAt) return;
    refreshAt = Infinity;
    shownRevision = await load(tree()).then(
      () => detail.revision,
      () => null,
    );
    // Levels are expensive on etcd, which counts keys one by one.
    refreshAt = began + Math.max(REFRESH_MS, 10 * (performance.now() - began));
  });

  // --- links open in the pane, so that the tree stays as it is -----------------------------------
  let opener = null;
  /** htmx rejects its promise when a newer request replaces this one, which isn't an error. */
  const request = (link, options) =>
    htmx.ajax("GET", link.getAttribute("href"), options).catch(() => {});
  function openInPane(link) {
    opener = link;
    request(link, { source: nav(), target: "#pane" });
  }
  document.addEventListener("click", (event) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey || event.button) return;
    const link = event.target.closest(
      "#tree [data-path] > a, #tree [data-more], #pane .keys th[scope] a, #pane .path a",
    );
    if (!link || !tree()) return;
    event.preventDefault();
    if (link.role === "treeitem") setTabStop(link);
    if (link.hasAttribute("data-more")) loadMore(link);
    else if (event.target.closest(".tw") && link.ariaExpanded) {
      // A click on the triangle only toggles the branch. A click on the name also navigates.
      if (link.ariaExpanded === "true") close(link);
      else expand(link);
    } else {
      if (link.ariaExpanded) open(link).catch(() => {}); // the pane shows the error
      openInPane(link);
    }
  });

  // --- keyboard -----------------------------------------------------------------------------------
  let typed = "";
  let typedAt = 0;
  function typeAhead(item, char) {
    typed = Date.now() - typedAt < 600 ? typed + char : char;
    typedAt = Date.now();
    const all = items();
    const from = all.indexOf(item) + (typed.length > 1 ? 0 : 1);
    const candidates = [...all.slice(from), ...all.slice(0, from)];
    const name = (node) => (node.querySelector(".nm") ?? node).textContent.toLowerCase();
    focus(
      candidates.find(
        (node) => name(node).replace(/^\W/, "").startsWith(typed) || name(node).startsWith(typed),
      ),
    );
  }
  const STEP_DELAY_MS = 120; // a held arrow key doesn't read the keys that it passes
  let stepTimer = null;
  /** Show the key of a focused link in `target`. It doesn't become a recently opened key. */
  function showFocused(link, source, target) {
    clearTimeout(stepTimer);
    stepTimer = setTimeout(() => {
      if (link !== document.activeElement || link === opener) return;
      request(link, { source, target, headers: { "X-Refresh": "1" } });
    }, STEP_DELAY_MS);
  }
  function stepTo(item) {
    focus(item);
    const isKey = item?.matches("[data-path] > :not([aria-expanded])");
    const isEditing = document.querySelector("#pane textarea");
    if (isKey && !isEditing) showFocused(item, tree(), "#pane");
  }
  const KEYS = {
    ArrowDown: (item, all) => stepTo(all[all.indexOf(item) + 1]),
    ArrowUp: (item, all) => stepTo(all[all.indexOf(item) - 1]),
    Home: (item, all) => focus(all[0]),
    End: (item, all) => focus(all.at(-1)),
    ArrowRight: (item, all) => {
      if (item.ariaExpanded === "false") expand(item);
      else if (item.ariaExpanded === "true") stepTo(group(item)?.querySelector("[role=treeitem]"));
    },
    ArrowLeft: (item) => {
      if (item.ariaExpanded === "true") close(item);
      else focus(parent(item));
    },
    "*": (item) => {
      const level = item.parentElement.parentElement;
      level.querySelectorAll(":scope > li > [aria-expanded=false]").forEach((node) => expand(node));
    },
    " ": (item) => item.click(),
  };
  document.addEventListener(
    "keydown",
    (event) => {
      const item = event.target.closest?.("#tree [role=treeitem]");
      if (!item || event.ctrlKey || event.metaKey || event.altKey) return;
      const handler = KEYS[event.key];
      if (handler) {
        typed = "";
        handler(item, items());
      } else if (event.key.length === 1 && event.key !== "/" && event.key !== "?")
        typeAhead(item, event.key.toLowerCase());
      else return;
      event.preventDefault();
      event.stopPropagation();
    },
    true,
  );

  // --- the arrow keys step through a list, and continue in the tree from an open key -------------
  const searchBox = () => document.getElementById("search-text");
  const closePeek = () => document.getElementById("peek")?.replaceChildren();
  document.addEventListener("keydown", (event) => {
    if (event.key === "Escape") closePeek();
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step || event.ctrlKey || event.metaKey || event.altKey || event.shiftKey) return;
    const current = tree()?.querySelector("[aria-current]");
    if (event.target.matches("#pane[data-key] h1") && current?.offsetParent) {
      event.preventDefault();
      KEYS[event.key](current, items());
    } else if (event.target.matches("body, #pane h1, #search-text, #listing .scroll, .keys *")) {
      const rows = [...document.querySelectorAll("#listing .keys tbody tr")];
      const link = rows[rows.indexOf(event.target.closest("tr")) + step]?.querySelector("th a");
      if (!link) return;
      event.preventDefault();
      link.focus();
      link.scrollIntoView({ block: "nearest" });
      showFocused(link, "#peek", "#peek");
    }
  });
  document.addEventListener("click", (event) => {
    if (event.target.closest("[data-close-peek]")) closePeek();
  });

  document.addEventListener("input", (event) => {
    if (event.target.id === "search-copy") searchBox().value = event.target.value;
  });

  // --- after a part of the page was replaced -----------------------------------------------------
  let restored = tree();
  document.addEventListener("htmx:afterSettle", (event) => {
    if (tree() !== restored) {
      restored = tree();
      restoreTree();
    }
    if (event.target.id !== "pane") return;
    closePeek();
    markCurrent();
    if (event.target.querySelector(".search-form")) {
      document.querySelector(".browser").dataset.show = "list";
      opener = null;
      startScan();
    } else if (document.activeElement !== searchBox()) searchBox().value = "";
    if (!opener) return;
    const isKey = "key" in event.target.dataset;
    const hadFocus = document.activeElement === opener || !opener.isConnected;
    document.querySelector(".browser").dataset.show = isKey ? "pane" : "tree";
    if (isKey || !opener.isConnected) scrollTo(0, 0);
    // Move the focus to the opened key, so that its keyboard shortcuts work.
    if (hadFocus && (isKey || !opener.isConnected)) {
      const title = document.querySelector("#pane h1");
      title.tabIndex = -1;
      title.focus({ preventScroll: true });
    }
    opener = null;
    revealCurrent();
  });

  // --- a deleted key gets the focus back when it is created again --------------------------------
  let focused = null;
  document.addEventListener("focusin", ({ target }) => {
    const row = target.closest("#tree li[id], #listing tr[id]");
    focused = row && { row, selector: target.matches("input") ? "input" : "[role=treeitem], th a" };
  });
  document.addEventListener("pointerdown", ({ target }) => {
    if (!focused?.row.contains(target)) focused = null;
  });
  new MutationObserver(() => {
    if (!focused || focused.row.isConnected || document.activeElement !== document.body) return;
    const row = document.getElementById(focused.row.id);
    row?.querySelector(focused.selector)?.focus({ preventScroll: true });
  }).observe(document.body, { childList: true, subtree: true });

  // --- selected keys ------------------------------------------------------------------------------
  const boxes = () => [...document.querySelectorAll("#listing tbody .pick input")];
  function countSelected() {
    const all = document.querySelector("[data-select-all]");
    if (!all) return;
    const count = boxes().filter((box) => box.checked).length;
    all.hidden = false;
    all.checked = count > 0 && count === boxes().length;
    all.indeterminate = count > 0 && !all.checked;
    document.querySelector("[data-selected]").textContent = `${count} selected`;
  }
  document.addEventListener("change", (event) => {
    if (event.target.matches("[data-select-all]"))
      boxes().forEach((box) => {
        box.checked = event.target.checked;
      });
    if (event.target.closest(".pick")) countSelected();
  });
  document.addEventListener("reset", (event) => {
    if (event.target.id === "selection") setTimeout(countSelected);
  });
  document.addEventListener("htmx:load", countSelected);
  addEventListener("pageshow", countSelected);

  // --- the next page of a key's versions keeps the version that is chosen under "To" -------------
  document.addEventListener("click", ({ target }) => {
    const link = target.closest("#earlier-versions");
    if (!link) return;
    const query = new URLSearchParams(link.search);
    query.set("b", link.closest("form").elements.b.value);
    link.search = query;
  });

  // --- continue a search until it ends or the user stops it --------------------------------------
  async function runScan(area, button) {
    const scan = new AbortController();
    area.dataset.state = "running";
    button.textContent = "Stop";
    button.onclick = () => scan.abort();
    while (area.dataset.next) {
      const headers = { "X-Refresh": "1" };
      const html = await fetch(area.dataset.next, { signal: scan.signal, headers })
        .then((response) => response.text())
        .catch(() => null);
      if (html === null || !area.isConnected) break; // stopped, offline, or replaced
      const page = new DOMParser().parseFromString(html, "text/html");
      const nextArea = page.getElementById("scan");
      if (!nextArea) return location.assign(area.dataset.next); // shows the error
      document.getElementById("scan-rows").append(...page.querySelectorAll("#scan-rows tr"));
      for (const part of [".scan-line", "#scan progress", "#listing .pager"])
        Idiomorph.morph(document.querySelector(part), page.querySelector(part).outerHTML);
      area.dataset.next = nextArea.dataset.next;
      countSelected();
    }
    area.dataset.state = area.dataset.next ? "stopped" : "complete";
    button.textContent = "Continue";
    button.onclick = () => runScan(area, button);
    if (!area.dataset.next) button.remove();
  }
  function startScan() {
    const link = document.getElementById("scan-continue");
    if (!link) return;
    link.remove();
    const button = document.getElementById("scan-run");
    button.hidden = false;
    runScan(document.getElementById("scan"), button);
  }

  startScan();
  restoreTree();
})();
