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
    setTabStop(tree().querySelector("[aria-current]") ?? items()[0]);
  }
  function focus(item) {
    if (!item) return;
    setTabStop(item);
    item.focus();
  }

  // --- branches -----------------------------------------------------------------------------------
  async function fetchRows(item, level) {
    const url = new URL(item.href);
    url.pathname += "/tree";
    url.searchParams.set("level", level);
    const response = await fetch(url, { headers: { "HX-Request": "true" } });
    if (response.status === 401) location.reload();
    if (!response.ok) throw new Error(response.status);
    return response.text();
  }
  async function open(item) {
    if (item.getAttribute("aria-expanded") !== "false") return;
    let rows = group(item);
    if (item.matches(".busy")) return; // already requested
    if (!rows) {
      rows = document.createElement("ul");
      rows.setAttribute("role", "group");
      rows.id = item.dataset.group;
      item.classList.add("busy");
      try {
        rows.innerHTML = await fetchRows(item, Number(item.ariaLevel) + 1);
      } catch {
        location.assign(item.href);
        return;
      }
      item.classList.remove("busy");
      item.after(rows);
      item.setAttribute("aria-owns", rows.id);
      htmx.process(rows);
    }
    rows.hidden = false;
    item.setAttribute("aria-expanded", "true");
    setTabStop(document.activeElement?.matches("[role=treeitem]") ? document.activeElement : item);
  }
  function close(item) {
    if (item.getAttribute("aria-expanded") !== "true") return;
    const rows = group(item);
    const hadFocus = rows?.contains(document.activeElement);
    if (rows) rows.hidden = true;
    item.setAttribute("aria-expanded", "false");
    if (hadFocus) focus(item);
  }
  async function loadMore(item) {
    const row = item.parentElement;
    const container = document.createElement("ul");
    try {
      container.innerHTML = await fetchRows(item, item.ariaLevel);
    } catch {
      location.assign(item.href);
      return;
    }
    const first = container.querySelector("[role=treeitem]");
    row.replaceWith(...container.children);
    htmx.process(tree());
    focus(first);
  }

  document.addEventListener(
    "click",
    (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey || event.button) return;
      const item = event.target.closest("#tree [role=treeitem]");
      if (!item) return;
      setTabStop(item);
      if (item.hasAttribute("data-more")) {
        event.preventDefault();
        loadMore(item);
      } else if (event.target.closest(".tw") && item.hasAttribute("aria-expanded")) {
        // A click on the triangle only toggles the branch. A click on the name also navigates.
        event.preventDefault();
        event.stopImmediatePropagation();
        if (item.ariaExpanded === "true") close(item);
        else open(item);
      } else if (item.hasAttribute("hx-get")) {
        open(item);
        markCurrent(item);
      }
    },
    true,
  );

  function markCurrent(item) {
    tree()
      .querySelectorAll(".current")
      .forEach((node) => {
        node.classList.remove("current");
        node.removeAttribute("aria-current");
      });
    item.classList.add("current");
    item.setAttribute("aria-current", "true");
  }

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
  const KEYS = {
    ArrowDown: (item, all) => focus(all[all.indexOf(item) + 1]),
    ArrowUp: (item, all) => focus(all[all.indexOf(item) - 1]),
    Home: (item, all) => focus(all[0]),
    End: (item, all) => focus(all.at(-1)),
    ArrowRight: (item, all) => {
      if (item.ariaExpanded === "false") open(item);
      else if (item.ariaExpanded === "true") focus(group(item)?.querySelector("[role=treeitem]"));
    },
    ArrowLeft: (item) => {
      if (item.ariaExpanded === "true") close(item);
      else focus(parent(item));
    },
    "*": (item) => {
      const level = item.parentElement.parentElement;
      level.querySelectorAll(":scope > li > [aria-expanded=false]").forEach((node) => open(node));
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

  // --- update the pane after a click in the tree -------------------------------------------------
  document.addEventListener("htmx:afterSettle", (event) => {
    if (event.detail.target?.id === "tree" || event.target.id === "tree") resetTabStop();
    if (event.target.id !== "pane") return;
    const browser = document.querySelector(".browser");
    const trigger = event.detail.requestConfig?.elt;
    if (!trigger?.matches("[role=treeitem]")) return;
    browser.dataset.show = trigger.hasAttribute("aria-expanded") ? "tree" : "pane";
    // Move the focus to the opened key, so that its keyboard shortcuts work.
    if (!trigger.hasAttribute("aria-expanded") && document.activeElement === trigger) {
      const title = document.querySelector("#pane h1");
      title.tabIndex = -1;
      title.focus({ preventScroll: browser.dataset.show !== "pane" });
    }
  });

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
  document.addEventListener("htmx:afterSettle", countSelected);
  addEventListener("pageshow", countSelected);

  // --- continue a search until it ends or the user stops it --------------------------------------
  let running = false;
  async function runScan(button) {
    running = true;
    button.textContent = "Stop";
    const area = document.getElementById("scan");
    const rows = document.getElementById("scan-rows");
    while (running && area.isConnected && area.dataset.next) {
      const response = await fetch(area.dataset.next);
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const nextArea = page.getElementById("scan");
      if (!response.ok || !nextArea) {
        location.assign(area.dataset.next);
        return;
      }
      const found = page.querySelectorAll("#scan-rows tr:not(.none)");
      if (found.length) rows.querySelector(".none")?.remove();
      rows.append(...found);
      area.dataset.next = nextArea.dataset.next;
      area.querySelector(".scan-line").replaceWith(nextArea.querySelector(".scan-line"));
      area.querySelector("progress").value = nextArea.querySelector("progress").value;
      const next = area.querySelector("a[rel=next]");
      if (area.dataset.next) next.href = area.dataset.next;
      else next.remove();
    }
    running = false;
    if (area.dataset.next) button.textContent = "Scan to the end";
    else {
      button.remove();
      if (!rows.querySelector("tr:not(.none)"))
        rows.querySelector("td").textContent = "No matches.";
    }
  }
  document.addEventListener("click", (event) => {
    const button = event.target.closest("#scan-run");
    if (!button) return;
    if (running) running = false;
    else runScan(button);
  });

  resetTabStop();
})();
