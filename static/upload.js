// Sends the file of a form in pieces to the address in `data-pieces`, and shows the progress. Then
// it submits the form with the upload's token instead of the file (console/web/uploads.py).
"use strict";

(() => {
  const PIECE_BYTES = 2 * 1024 * 1024;
  const ATTEMPTS_MAX = 5;
  const RETRY_MS = 2000;
  const RETRIED = [429, 502, 503, 504];
  const SIGNED_OUT = "Your session has ended. Reload the page and sign in.";
  // Responses that don't come from the upload's view. A redirect has the status 0.
  const ERRORS = {
    0: SIGNED_OUT,
    401: SIGNED_OUT,
    413: "A proxy rejected the upload. It must allow request bodies of 16 MiB.",
    507: "The console's disk is full. Free up space there, and then try again.",
  };

  function newToken() {
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
  }

  async function sendPiece(form, fields, signal) {
    const body = new FormData();
    body.set("csrfmiddlewaretoken", form.elements.csrfmiddlewaretoken.value);
    for (const [name, value] of Object.entries(fields)) body.set(name, value);
    const options = { method: "POST", body, signal, redirect: "manual" };
    for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
      if (attempt > 0) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      const response = await fetch(form.dataset.pieces, options).catch(() => null);
      signal.throwIfAborted();
      if (!response || RETRIED.includes(response.status)) continue;
      if (response.status === 204) return;
      const { error } = await response.json().catch(() => ({ error: ERRORS[response.status] }));
      throw new Error(error ?? `The upload failed with status ${response.status}.`);
    }
    throw new Error("The console isn't responding. Check your connection and try again.");
  }

  function showProgress(progress, fraction) {
    const text = fraction < 1 ? `Uploading… ${Math.floor(100 * fraction)}%` : "Opening the file…";
    progress.hidden = false;
    progress.querySelector("progress").value = fraction;
    progress.querySelector("span").textContent = text;
    progress.querySelector("button").hidden = fraction === 1;
  }

  function submitWithoutFile(form, upload) {
    const replaceFile = ({ formData }) => {
      formData.delete("file");
      for (const [name, value] of Object.entries(upload)) formData.set(name, value);
    };
    form.addEventListener("formdata", replaceFile, { once: true });
    form.ariaBusy = "true";
    form.submit();
  }

  document.addEventListener("submit", async (event) => {
    const form = event.target;
    const file = form.matches("[data-pieces]") && form.elements.file.files[0];
    if (!file?.size) return;
    event.preventDefault();
    const progress = form.querySelector("[data-upload-progress]");
    const failure = form.querySelector("[data-upload-error]");
    if (!progress.hidden) return;
    const reset = () => {
      progress.hidden = true;
      form.ariaBusy = null;
    };
    const cancellation = new AbortController();
    progress.querySelector("button").onclick = () => cancellation.abort();
    addEventListener("pagehide", reset, { once: true });
    failure.hidden = true;
    const upload = { token: newToken(), name: file.name, size: file.size };
    try {
      for (let offset = 0; offset < file.size; offset += PIECE_BYTES) {
        showProgress(progress, offset / file.size);
        const piece = file.slice(offset, offset + PIECE_BYTES);
        await sendPiece(form, { ...upload, offset, piece }, cancellation.signal);
      }
      showProgress(progress, 1);
      submitWithoutFile(form, upload);
    } catch (error) {
      reset();
      if (cancellation.signal.aborted) return;
      failure.role = "alert";
      failure.hidden = false;
      failure.querySelector("p").textContent = error.message;
    }
  });
})();
