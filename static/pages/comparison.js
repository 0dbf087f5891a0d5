// Updates the number of selected keys of a comparison. The form also works without this script.
"use strict";

document.querySelector("form[data-selected]").addEventListener("change", (event) => {
  const form = event.currentTarget;
  let count = Number(form.dataset.selected);
  for (const box of form.querySelectorAll("[name=difference]")) {
    count += box.checked - box.defaultChecked;
  }
  for (const label of form.querySelectorAll("[data-count]")) label.textContent = count;
});
