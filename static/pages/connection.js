// The connection form. A test's result is shown only with the settings that were tested.

(() => {
  const result = document.getElementById("probe");
  const button = document.querySelector("button[name=test]");

  button.form.addEventListener("input", () => {
    htmx.trigger(button, "htmx:abort");
    result.replaceChildren();
  });
  button.addEventListener("htmx:beforeRequest", () => result.replaceChildren());
  for (const name of ["htmx:sendError", "htmx:responseError"])
    button.addEventListener(name, () => {
      const textContent =
        "Not tested: the console didn't respond. Reload the page if this repeats.";
      const note = { className: "banner danger", role: "alert", textContent };
      result.replaceChildren(Object.assign(document.createElement("p"), note));
    });

  result.addEventListener("click", ({ target }) => {
    if (!target.matches("[data-add-endpoints]")) return;
    const field = button.form.elements.endpoints;
    field.value = [field.value.trim(), ...target.dataset.addEndpoints.split(" ")].join("\n");
    field.focus();
    result.replaceChildren();
  });
})();
