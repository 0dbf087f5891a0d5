// Keeps a preview in line with the form above it. See console/web/forms.py.

(() => {
  const TYPING_MS = 300;
  const byId = (id) => document.getElementById(id);
  const partsOf = (form) => form.dataset.previews.split(" ").map(byId).filter(Boolean);
  const requests = new WeakMap();

  function replace(element, page) {
    const fresh = page.getElementById(element.id);
    if (!fresh) return element.replaceChildren();
    for (const each of fresh.querySelectorAll("[autofocus]")) each.autofocus = false;
    element.replaceWith(fresh);
    htmx.process(fresh);
    htmx.trigger(fresh, "htmx:load");
  }
  function empty(parts, text) {
    for (const part of parts) {
      part.replaceChildren();
      part.inert = false;
    }
    const note = { className: "banner warn after", role: "alert", textContent: text };
    if (text) parts[0]?.append(Object.assign(document.createElement("p"), note));
  }
  async function refresh(form, signal) {
    const url = new URL(form.getAttribute("action") ?? "", location);
    url.search = new URLSearchParams(new FormData(form));
    const html = await fetch(url, { signal, headers: { "X-Refresh": "1" } })
      .then((response) => response.text())
      .catch(() => "");
    if (signal.aborted || !form.isConnected) return;
    const page = new DOMParser().parseFromString(html, "text/html");
    const parts = partsOf(form);
    if (!parts.every((part) => page.getElementById(part.id))) {
      const reason = page.querySelector("main h1")?.textContent ?? "The console isn't responding";
      return empty(parts, `The preview can't be updated. ${reason.trim()}.`);
    }
    const notes = form.querySelectorAll("[data-notes]");
    for (const element of [...parts, ...notes, byId("reveal")]) if (element) replace(element, page);
    for (const input of form.elements)
      for (const name of ["aria-invalid", "aria-describedby"]) {
        const value = page.getElementById(input.id)?.getAttribute(name);
        if (value) input.setAttribute(name, value);
        else input.removeAttribute(name);
      }
    if (!form.closest("dialog")) history.replaceState(history.state, "", url);
  }
  function outdate(form) {
    if (form.getAttribute("method") === "post") return empty(partsOf(form));
    for (const part of partsOf(form)) part.inert = true;
    requests.get(form)?.abort();
    const request = new AbortController();
    requests.set(form, request);
    setTimeout(() => refresh(form, request.signal), TYPING_MS);
  }
  document.addEventListener("input", ({ target }) => {
    if (target.form?.matches("[data-previews]")) outdate(target.form);
  });

  // A field can change before this script runs, and the Back button restores edited fields.
  function isEdited(input) {
    if (input.options)
      return (
        input.selectedIndex !==
        Math.max(
          0,
          [...input.options].findIndex((o) => o.defaultSelected),
        )
      );
    if (["checkbox", "radio"].includes(input.type)) return input.checked !== input.defaultChecked;
    return input.matches("input, textarea") && input.value !== input.defaultValue;
  }
  addEventListener("pageshow", () =>
    setTimeout(() => {
      for (const form of document.querySelectorAll("form[data-previews]"))
        if ([...form.elements].some(isEdited)) outdate(form);
    }),
  );
})();
