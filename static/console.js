// Behaviour that all pages share and that htmx doesn't provide. It is optional: without it, every
// action still works as a plain link or form.
"use strict";

(() => {
  const home = document.documentElement.dataset.home;
  const all = (selector, root = document) => [...root.querySelectorAll(selector)];
  const isTextInput = (element) =>
    element instanceof HTMLElement &&
    (element.isContentEditable ||
      element.shadowRoot ||
      /^(INPUT|TEXTAREA|SELECT)$/.test(element.tagName));

  // --- show the controls that need JavaScript ----------------------------------------------------
  function reveal(root) {
    all("[data-dismiss], [data-live], [data-scripted]", root).forEach((element) => {
      element.hidden = false;
    });
    // Browsers offer the clipboard only over HTTPS and on localhost.
    all("[data-copy], [data-copy-text]", root).forEach((element) => {
      element.hidden = !navigator.clipboard;
    });
  }

  // --- the bar that reveals secrets follows a part of the page that htmx has replaced -------------
  document.addEventListener("htmx:afterSwap", ({ detail }) => {
    const html = detail.xhr?.responseText ?? "";
    if (!html.includes('id="reveal"')) return;
    const newBar = new DOMParser().parseFromString(html, "text/html").getElementById("reveal");
    if (newBar) document.getElementById("reveal")?.replaceWith(newBar);
  });

  // --- menus, dialog, toasts, copy -------------------------------------------------------------
  document.addEventListener("click", (event) => {
    const target = event.target instanceof Element ? event.target : null;
    if (!target) return;
    all("details.menu[open]").forEach((menu) => {
      if (!menu.contains(target)) menu.open = false;
    });
    const dismiss = target.closest("[data-dismiss]");
    if (dismiss) dismiss.closest(".toast").remove();
    const close = target.closest("[data-close]");
    const dialog = target.closest("dialog");
    if (close && dialog) {
      event.preventDefault();
      dialog.close();
    }
    const copy = target.closest("[data-copy], [data-copy-text]");
    if (copy) copyFrom(copy);
  });

  async function copyFrom(button) {
    const source = button.dataset.copy && document.querySelector(button.dataset.copy);
    let text = source ? source.textContent : button.dataset.copyText;
    if (source?.type === "application/json") text = JSON.parse(text);
    const label = button.lastChild;
    const before = label.textContent;
    try {
      await navigator.clipboard.writeText(text);
      label.textContent = "Copied";
    } catch {
      label.textContent = "Not allowed";
    }
    setTimeout(() => {
      label.textContent = before;
    }, 1500);
  }

  document.addEventListener("htmx:afterSwap", (event) => {
    const dialog = document.getElementById("dialog");
    if (event.detail.target !== dialog || !dialog.children.length) return;
    if (!dialog.open) dialog.showModal();
    // Focus Cancel, so that an accidental Enter deletes nothing.
    const cancel = dialog.querySelector("[data-close]");
    if (cancel) cancel.focus();
  });

  // If the request for a fragment fails, show the console's error page as the main content. A live
  // region stays and keeps polling, unless access to it has ended.
  const isPoll = (element) => element.matches("[hx-trigger*=every], [hx-trigger*=poll]");
  document.addEventListener("htmx:beforeSwap", ({ detail }) => {
    const source = detail.requestConfig.elt;
    const { status, responseText } = detail.xhr;
    if (status < 400) {
      if (!isPoll(source)) return;
      detail.swapOverride = source.matches("[hx-swap=outerHTML]") ? "morph" : "morph:innerHTML";
    } else if (responseText.includes('id="main"') && !(isPoll(source) && status >= 500)) {
      detail.shouldSwap = true;
      detail.isError = false;
      detail.target = document.getElementById("main");
      detail.selectOverride = "#main";
      detail.swapOverride = "outerHTML";
    }
  });

  document.addEventListener("htmx:load", (event) => reveal(event.detail.elt));

  // --- morphing: change only what differs, so that focus, selection and scroll positions stay -----
  // Idiomorph pairs elements by id, and others by tag. So an element needs an id if it must never
  // become another one: a row with a checkbox, or a link that htmx handles.
  const USER_INPUT = "input:not([type=hidden]), textarea, option";
  // A fresh page has these elements without the content that htmx or a script has put into them.
  const FILLED_LATER = "[id][hx-trigger=load], [id][data-drawn]";
  Object.assign(Idiomorph.defaults.callbacks, {
    beforeNodeMorphed(node, fresh) {
      if (node.matches?.(FILLED_LATER) && node.id === fresh.id) return false;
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
      return name !== "open" && !(name === "aria-busy" && element.matches("form"));
    },
  });
  function flash(element) {
    if (matchMedia("(prefers-reduced-motion: reduce)").matches) return;
    const color = getComputedStyle(element).getPropertyValue("--warn-soft");
    element.animate({ backgroundColor: [color, "transparent"] }, 2000);
  }

  // --- a page that can't update says since when ---------------------------------------------------
  // Whatever updates a page triggers `live:result` on its element, with a `failure` or without.
  const POLL_TIMEOUT_MS = 20000;
  const failures = new Map();
  let updatedAt = new Date();
  document.addEventListener("live:result", ({ target, detail }) => {
    if (detail.failure) failures.set(target, detail.failure);
    else failures.delete(target);
    for (const source of failures.keys()) if (!source.isConnected) failures.delete(source);
    const notice = document.getElementById("stalled");
    const timeZone = /keydeck_utc=\w/.test(document.cookie) ? "UTC" : undefined;
    const dateStyle = Date.now() - updatedAt > 12 * 3600e3 ? "medium" : undefined;
    const since = updatedAt.toLocaleString("en-GB", { dateStyle, timeStyle: "medium", timeZone });
    const [reason] = failures.values();
    const text = reason ? `Not updating since ${since}. ${reason} Trying again…` : "";
    if (notice.textContent !== text) notice.textContent = text;
    if (!reason) updatedAt = new Date();
  });
  document.addEventListener("htmx:configRequest", ({ detail }) => {
    if (isPoll(detail.elt)) detail.timeout = POLL_TIMEOUT_MS;
  });
  document.addEventListener("htmx:afterRequest", ({ detail: { requestConfig, xhr } }) => {
    if (!isPoll(requestConfig.elt)) return;
    let failure = "";
    if (!xhr.status || xhr.status >= 400) {
      const page = new DOMParser().parseFromString(xhr.responseText, "text/html");
      const title = page.querySelector("#main h1")?.textContent.trim();
      failure = title ? `${title}.` : "The console doesn't respond.";
    }
    htmx.trigger(requestConfig.elt, "live:result", { failure });
  });
  // A click must not fail silently: without an error page, open the link the ordinary way.
  for (const name of ["htmx:sendError", "htmx:responseError"])
    document.addEventListener(name, ({ detail: { requestConfig, xhr } }) => {
      const isProxy = !xhr.status || xhr.status >= 500;
      if (isProxy && requestConfig.elt.matches("a[href]")) location.assign(requestConfig.elt.href);
    });

  // --- theme: changed in place, so that nothing typed on the page is lost -----------------------
  document.addEventListener("submit", async (event) => {
    const form = event.target;
    if (!form.matches("[data-no-reload]") || !event.submitter) return;
    event.preventDefault();
    const theme = event.submitter.value;
    if (theme === "system") delete document.documentElement.dataset.theme;
    else document.documentElement.dataset.theme = theme;
    all("button", form).forEach((button) => {
      button.toggleAttribute("aria-pressed", false);
      if (button === event.submitter) button.setAttribute("aria-pressed", "true");
    });
    form.closest("details").open = false;
    const body = new URLSearchParams(new FormData(form, event.submitter));
    // `keepalive` completes the request even if the user leaves the page at once. If it fails, the
    // next page has the previous theme.
    await fetch(form.action, { method: "POST", body, redirect: "manual", keepalive: true }).catch(
      () => {},
    );
  });

  // --- a form is sent once -----------------------------------------------------------------------
  // A second click would repeat the change and discard the first response, which may have the only
  // copy of a generated password. A download is exempt, because no new page follows it.
  const RESEND_MS = 60_000; // for browsers that don't report that loading was stopped
  let resendTimer = null;
  function allowResend() {
    clearTimeout(resendTimer);
    for (const form of all("form[aria-busy]")) form.ariaBusy = null;
  }
  addEventListener("submit", (event) => {
    const form = event.target;
    if (event.defaultPrevented || !form.matches("[method=post]")) return;
    if (form.ariaBusy) return event.preventDefault();
    allowResend();
    if (event.submitter?.matches("[data-download]")) return;
    form.ariaBusy = "true";
    resendTimer = setTimeout(allowResend, RESEND_MS);
  });
  addEventListener("pagehide", allowResend);
  globalThis.navigation?.addEventListener("navigateerror", allowResend);

  // Browsers don't store our pages, so Back and Reload would have to send a form again to show its
  // response. Replacing the history entry turns it into a GET, and drops the form's data.
  const { reloadPath } = document.documentElement.dataset;
  if (reloadPath) history.replaceState(null, "", reloadPath);

  // --- time zone: the server formats all times, in the zone that these cookies name --------------
  function setCookie(name, value) {
    // biome-ignore lint/suspicious/noDocumentCookie: the Cookie Store API needs HTTPS
    document.cookie = `${name}=${encodeURIComponent(value)}; path=${home}; max-age=31536000; samesite=lax`;
  }
  setCookie("keydeck_zone", Intl.DateTimeFormat().resolvedOptions().timeZone);
  document.addEventListener("click", (event) => {
    const button = event.target.closest?.("[data-utc]");
    if (!button) return;
    setCookie("keydeck_utc", button.dataset.utc);
    // Reloading would discard the response to a form, such as a generated password.
    if ("reloads" in button.dataset) location.reload();
    else button.closest("details").open = false;
  });

  // --- relative times advance; the wording is that of the filter `age` in templatetags/console.py --
  function ageText(seconds) {
    if (seconds < 60) return "just now";
    if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)}\u00a0min ago`;
    if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)}\u00a0h ago`;
    return `${Math.floor(seconds / 86400)}\u00a0days ago`;
  }
  function advanceAges() {
    all("[data-age]").forEach((element) => {
      // The console sends an age instead of a time, because the browser's clock may be wrong.
      element.dataset.since ??= Date.now() - Number(element.dataset.age) * 1000;
      const text = ageText((Date.now() - Number(element.dataset.since)) / 1000);
      if (element.textContent !== text) element.textContent = text;
    });
  }
  advanceAges();
  document.addEventListener("htmx:load", advanceAges);
  setInterval(advanceAges, 1000);

  // --- a silent WebSocket is replaced, and its element gets the event `live:silent` ---------------
  // The console sends a message at least every 10 s. The silence is counted in ticks, because a
  // clock would also count the time for which the browser has suspended the page.
  const TICK_MS = 1000;
  const SILENT_TICKS_MAX = 20;
  const socketElement = document.querySelector("[ws-connect]"); // a page has at most one
  let silentTicks = 0;
  let socket = null;
  let reconnect = null;
  htmx.createWebSocket = (url) => {
    silentTicks = 0;
    socket = new WebSocket(url);
    return socket;
  };
  document.addEventListener("htmx:wsOpen", ({ detail }) => {
    reconnect = detail.socketWrapper.reconnect;
  });
  document.addEventListener("htmx:wsAfterMessage", () => {
    silentTicks = 0;
  });
  setInterval(() => {
    const isInUse = socket && socket.readyState <= WebSocket.OPEN;
    if (!isInUse || ++silentTicks < SILENT_TICKS_MAX) return;
    htmx.trigger(socketElement, "live:silent");
    if (socket.readyState === WebSocket.CONNECTING) {
      socket.close(); // fails the handshake, which the htmx extension then repeats
      return;
    }
    // A silent socket needs a minute to close, and its close must not end the next socket.
    socket.onclose = null;
    reconnect();
  }, TICK_MS);

  // --- live regions: use the WebSocket, and poll while it delivers nothing -----------------------
  const POLL_MS = 5000;
  let pollTimer = null;

  function setLiveState(element, state, label) {
    const chip = document.querySelector(element.dataset.liveSource);
    if (!chip) return;
    chip.dataset.live = state;
    chip.querySelector(".live-text").textContent = label;
  }
  function poll(element) {
    if (pollTimer) return;
    setLiveState(element, "poll", "every 5 s");
    pollTimer = setInterval(() => {
      if (!document.hidden) htmx.trigger(element.dataset.livePoll, "poll");
    }, POLL_MS);
  }
  // A page that manages its socket itself has no `data-live-source`.
  document.addEventListener("htmx:wsAfterMessage", ({ target }) => {
    if (!target.matches("[data-live-source]")) return;
    clearInterval(pollTimer);
    pollTimer = null;
    setLiveState(target, "on", "live");
    htmx.trigger(target.dataset.livePoll, "live:result");
  });
  // Only a request shows whether the console or just this socket is at fault.
  document.addEventListener("live:silent", ({ target }) => {
    if (!target.matches("[data-live-source]") || pollTimer) return;
    poll(target);
    htmx.trigger(target.dataset.livePoll, "poll");
  });
  document.addEventListener("htmx:wsClose", (event) => {
    if (!event.target.matches("[data-live-source]")) return;
    const code = event.detail.event.code;
    if (code === 4401) location.reload();
    else if (code === 4403) setLiveState(event.target, "off", "stopped: not allowed");
    else poll(event.target);
    // The htmx extension reconnects automatically only after network failures.
    if (code >= 4500) setTimeout(event.detail.socketWrapper.reconnect, POLL_MS);
  });

  // If the console answers HTTP requests but no WebSocket ever opens, a proxy is in the way.
  let failedHandshakes = 0;
  const socketHint = () => document.querySelector("main [data-state=no-websockets]");
  document.addEventListener("htmx:wsOpen", () => {
    failedHandshakes = -Infinity;
    socketHint()?.remove();
  });
  document.addEventListener("htmx:wsClose", async () => {
    if (++failedHandshakes < 2 || socketHint()) return;
    const response = await fetch(`${home}healthz`).catch(() => null);
    if (!response?.ok || failedHandshakes < 0 || socketHint()) return;
    const hint = Object.assign(document.createElement("p"), {
      className: "banner warn",
      role: "alert",
      textContent:
        "Live updates can't connect. If the console is behind a reverse proxy, configure it to " +
        "forward the Upgrade and Connection headers.",
    });
    hint.dataset.state = "no-websockets";
    document.getElementById("main").prepend(hint);
  });

  // --- keyboard ----------------------------------------------------------------------------------
  // While an input method composes a word, its keys are no shortcuts. Safari ends the composition
  // before the last key, which then has only the code 229.
  addEventListener(
    "keydown",
    (event) => {
      if (event.isComposing || event.keyCode === 229) event.stopPropagation();
    },
    true,
  );

  let goPressedAt = -Infinity;
  document.addEventListener("keydown", (event) => {
    if (event.key === "Escape") {
      const open = document.querySelector("details.menu[open]");
      if (open) {
        open.open = false;
        open.querySelector("summary").focus();
      } else if (isTextInput(event.target)) event.target.blur();
      return;
    }
    if (
      event.key === "Enter" &&
      (event.ctrlKey || event.metaKey) &&
      event.target.matches?.("textarea")
    ) {
      event.target.form?.querySelector(".btn.primary")?.click();
      return;
    }
    // In a preview, Enter would press the form's first button, which filters the list.
    if (event.key === "Enter" && event.target.matches?.(".differences #confirm")) {
      event.preventDefault();
      event.target.form.querySelector("#apply").click();
    }
    if (event.ctrlKey || event.metaKey || event.altKey || isTextInput(event.target)) return;
    if (document.querySelector("dialog[open]")) return;
    // Compare event timestamps, because a busy page receives both key events late.
    if (event.timeStamp - goPressedAt < 1200) {
      goPressedAt = -Infinity;
      const entry = document.querySelector(`[data-go="${CSS.escape(event.key)}"]`);
      if (entry) {
        event.preventDefault();
        entry.click();
      }
      return;
    }
    if (event.key === "g") {
      goPressedAt = event.timeStamp;
      return;
    }
    // A shortcut in the main content takes precedence over one in the header or sidebar.
    const hotkey = `[data-hotkey="${CSS.escape(event.key)}"]`;
    const target = document.querySelector(`main ${hotkey}`) ?? document.querySelector(hotkey);
    if (!target) return;
    event.preventDefault();
    if (isTextInput(target)) target.select();
    else target.click();
  });

  // Typing continues a field's text, such as a prefix. Browsers put the cursor before it.
  for (const input of all("input[autofocus]"))
    if (input.selectionStart === 0) input.setSelectionRange(input.value.length, input.value.length);

  // Show a form's first error. Otherwise start at the top, even if a button below has the focus.
  addEventListener("load", () =>
    requestAnimationFrame(() => {
      const invalid = document.querySelector("[autofocus]:is([aria-invalid], [role=alert])");
      if (invalid) {
        invalid.focus(); // browsers ignore autofocus if the URL has a fragment
        const error = document.getElementById(`${invalid.id}_error`) ?? invalid;
        error.scrollIntoView({ block: "center" });
      } else if (document.activeElement?.autofocus && !location.hash) scrollTo(0, 0);
    }),
  );

  reveal(document);
})();
