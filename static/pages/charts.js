// Shows a tooltip with the chart's values at the pointer. The chart's table has the same values.
"use strict";

(() => {
  const WIDTH = 600; // of the plot area, in SVG units
  document.addEventListener("pointermove", (event) => {
    const plot = event.target.closest?.(".plot");
    for (const other of document.querySelectorAll(".chart .tip")) {
      if (!plot || other.parentElement !== plot.closest(".chart")) other.remove();
    }
    if (!plot) return;
    const chart = plot.closest(".chart");
    const box = plot.getBoundingClientRect();
    const view = plot.viewBox.baseVal;
    const x = view.x + ((event.clientX - box.left) / box.width) * view.width;
    const times = plot.dataset.times.split("|");
    const index = Math.min(times.length - 1, Math.max(0, Math.floor((x / WIDTH) * times.length)));
    const tip = chart.querySelector(".tip") ?? chart.appendChild(document.createElement("div"));
    tip.className = "tip";
    const lines = [...plot.querySelectorAll("path[data-values]")].map(
      (line) => `${line.dataset.name}  ${line.dataset.values.split("|")[index]}`,
    );
    tip.textContent = [times[index], ...lines].join("\n");
    const bounds = chart.getBoundingClientRect();
    const left = event.clientX - bounds.left;
    tip.style.left = `${left + (left > bounds.width / 2 ? -12 - tip.offsetWidth : 12)}px`;
    tip.style.top = `${event.clientY - bounds.top + 12}px`;
  });
})();
