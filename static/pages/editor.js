// Protects the input of the key editor and its review. Leaving with unsaved input needs the
// browser's confirmation. Submitted text is also kept as a draft in sessionStorage, so that it
// survives an expired session. A draft ends when it is saved or discarded, or when its account signs
// out (tab_storage.js). Also checks the size of a chosen file. The forms work without this script too.
"use strict";

(() => {
  const SENT = "keydeck-draft-sent";
  const EXPIRY_FIELDS = ["choice", "lasts", "lease", "held_lease"];

  // A write that succeeds leads to the key's page with a message.
  const sent = sessionStorage.getItem(SENT);
  sessionStorage.removeItem(SENT);
  if (sent && document.querySelector("#pane") && document.querySelector(".toast.success"))
    sessionStorage.removeItem(sent);

  const form = document.querySelector("[data-draft]");
  if (!form) return;
  const name = `keydeck-draft:${form.action}`;
  const { file, key, lasts, lease, value } = form.elements;
  const isTyped = (field) => field && field.value !== field.defaultValue;
  const hasText = () => form.dataset.draft === "unsaved" || [key, value].some(isTyped);
  const isUnsaved = () => hasText() || [file, lasts, lease].some(isTyped);
  let mayLeave = false;

  /** Store the text of a submitted form. Return false if the storage quota is exceeded. */
  function keepDraft({ elements }) {
    // `base` is the revision that the text started from, so saving can't overwrite a newer value.
    const draft = { key: key?.value, value: elements.value?.value, base: elements.base.value };
    for (const field of EXPIRY_FIELDS) draft[field] = elements[field]?.value;
    try {
      sessionStorage.setItem(name, JSON.stringify(draft));
      sessionStorage.setItem(SENT, name);
      return true;
    } catch {
      return false;
    }
  }
  document.addEventListener("submit", ({ target }) => {
    if (!target.matches("[data-draft]")) return;
    sessionStorage.removeItem(name);
    mayLeave = !hasText() || keepDraft(target);
  });
  document.addEventListener("click", ({ target }) => {
    if (!target.closest("[data-discard]")) return;
    sessionStorage.removeItem(name);
    mayLeave = true;
  });
  form.addEventListener("input", () => {
    mayLeave = false;
  });
  addEventListener("beforeunload", (event) => {
    if (!mayLeave && isUnsaved()) event.preventDefault();
  });
  // If a request of the palette or the sidebar fails, its error page must not replace the form.
  document.addEventListener("htmx:beforeSwap", ({ detail }) => {
    if (detail.target.id === "main" && isUnsaved()) detail.shouldSwap = false;
  });

  const draft = JSON.parse(sessionStorage.getItem(name));
  if (draft && form.matches(".editor[data-draft='']")) {
    if (value) value.value = draft.value;
    if (key) key.value = draft.key;
    if (hasText()) {
      for (const field of ["base", ...EXPIRY_FIELDS])
        if (form.elements[field]) form.elements[field].value = draft[field] ?? "";
      form.querySelector("[data-base]")?.replaceChildren(draft.base);
      form.querySelector("[data-restored]").hidden = false;
    }
  }

  const OTHER_FIELDS_BYTES = 64 * 1024;
  file?.addEventListener("change", () => {
    const bytes = new Blob(file.files).size + OTHER_FIELDS_BYTES;
    const isTooLarge = bytes > Number(file.dataset.requestBytesMax);
    file.setCustomValidity(isTooLarge ? file.dataset.tooLarge : "");
    if (isTooLarge) file.reportValidity();
  });
})();
