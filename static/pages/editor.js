// Keeps an unsaved value as a draft in sessionStorage, so that it survives leaving the page and an
// expired session. The form also works without this script.
"use strict";

(() => {
  const storageKey = (name) => `keydeck-draft:${name}`;
  const read = (name) => JSON.parse(sessionStorage.getItem(storageKey(name)) ?? "null");
  const write = (name, draft) => {
    try {
      sessionStorage.setItem(storageKey(name), JSON.stringify(draft));
      return true;
    } catch {
      return false; // the storage quota is exceeded
    }
  };

  // Delete a submitted draft once the key has a newer revision: the draft has been saved.
  const shown = document.querySelector("[data-saved]");
  for (const name of shown ? [shown.dataset.saved, `${shown.dataset.cluster}:new`] : []) {
    const draft = read(name);
    if (draft?.isSent && Number(draft.base) < Number(shown.dataset.revision)) {
      sessionStorage.removeItem(storageKey(name));
    }
  }

  const review = document.querySelector("form[data-sends]");
  review?.addEventListener("submit", (event) => {
    const draft = read(review.dataset.sends);
    if (draft && event.submitter?.value === "put")
      write(review.dataset.sends, { ...draft, isSent: true });
  });

  const form = document.querySelector("form[data-draft]");
  if (!form) return;
  const name = form.dataset.draft;
  const { value, base } = form.elements;
  const original = value.value;
  const isNew = !base;
  let isStored = true;
  let isLeaving = false;

  const draft = read(name);
  if (draft && draft.value !== original && "fresh" in form.dataset) {
    value.value = draft.value;
    // Restore the revision that the edit started from, so that saving can't overwrite a newer
    // value.
    if (base) base.value = draft.base;
    const note = form.querySelector("[data-restored]");
    note.hidden = false;
    note.querySelector("button").addEventListener("click", () => {
      discardDraft();
      location.reload();
    });
  }

  function discardDraft() {
    sessionStorage.removeItem(storageKey(name));
    isLeaving = true;
  }
  value.addEventListener("input", () => {
    isStored = write(name, { value: value.value, base: base?.value ?? 0 });
  });
  form.querySelector("[data-discard]")?.addEventListener("click", discardDraft);
  form.addEventListener("submit", () => {
    isLeaving = true;
    const current = read(name);
    if (isNew && current) write(name, { ...current, isSent: true });
  });
  addEventListener("beforeunload", (event) => {
    if (!isLeaving && !isStored) event.preventDefault();
  });
})();
