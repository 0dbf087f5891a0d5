// Draws the charts of console/pages/charts with uPlot. Each chart's table has the same values.
"use strict";

(() => {
  const HEIGHT = 190;
  const FONT = "12px Inter, system-ui, sans-serif";
  // Lines differ in their dashes as well as in colour.
  const LINES = [["accent"], ["info", [6, 3]], ["warn", [2, 3]], ["text-3"], ["text", [8, 4]]];
  const EVENT_ORDER = ["danger", "warn", "info", "leader", "gap"];
  const EVENT_COLOURS = { leader: "text-3", gap: "text-3" };
  const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);
  const plots = new Map();
  const newest = new WeakMap(); // the legend's values, by the chart's element
  let timeline;
  let zone;

  /** A canvas can't resolve `light-dark()`, but an element can. */
  function colour(plot, name) {
    plot.under.style.color = `var(--${name})`;
    return getComputedStyle(plot.under).color;
  }
  function format(value, unit) {
    if (value == null) return "–";
    const power = unit === "bytes" ? Math.floor(Math.log2(Math.max(1, value)) / 10) : 0;
    const name = unit === "bytes" ? ["B", "KiB", "MiB", "GiB", "TiB"][power] : unit;
    const number = value / 1024 ** power;
    const maximumFractionDigits = number >= 100 ? 0 : number >= 1 ? 1 : 2;
    return `${number.toLocaleString("en", { maximumFractionDigits })} ${name}`.trim();
  }
  const DAY = { day: "numeric", month: "short" };
  const MINUTE = { hour: "2-digit", minute: "2-digit" };
  const SECOND = { ...MINUTE, second: "2-digit" };
  const time = (second, parts) =>
    new Date(second * 1000).toLocaleString("en-GB", { ...parts, timeZone: zone });
  function timeLabel(second, step) {
    const isMidnight = time(second, MINUTE) === "00:00";
    return time(second, step < 60 ? SECOND : step >= 86400 || isMidnight ? DAY : MINUTE);
  }
  function describe(second) {
    const names = timeline.events
      .filter(({ first, until }) => first < second + timeline.span.slot_seconds && until >= second)
      .map((event) => event.name);
    return [time(second, { ...DAY, ...SECOND }), ...new Set(names)].join(" · ");
  }

  /** Cut the end of a text that is wider than `width`, in the canvas's pixels. */
  function shortened(ctx, text, width) {
    while (text.length > 1 && ctx.measureText(text).width > width) text = `${text.slice(0, -2)}…`;
    return text;
  }
  /** Mark the events, and shade the periods. Above the chart, name as many as fit, problems first. */
  function drawEvents(plot) {
    const { ctx, bbox } = plot;
    const right = bbox.left + bbox.width;
    const x = (second) => Math.min(right, Math.max(bbox.left, plot.valToPos(second, "x", true)));
    const taken = [[], [], []]; // the labels in each row
    ctx.save();
    ctx.font = FONT.replace("12", 12 * uPlot.pxRatio);
    ctx.textAlign = "left";
    ctx.textBaseline = "bottom";
    const events = timeline.events.filter((event) => event.until >= timeline.span.first);
    const ratio = uPlot.pxRatio;
    for (const kind of ["warn", "gap"]) {
      ctx.beginPath(); // one path, so that periods that overlap don't get darker
      for (const { first, until } of events.filter((event) => event.kind === kind))
        ctx.rect(x(first), bbox.top, x(until) - x(first), bbox.height);
      ctx.fillStyle = colour(plot, EVENT_COLOURS[kind] ?? kind);
      ctx.globalAlpha = 0.1;
      ctx.fill();
    }
    for (const event of events) {
      const [start, end] = [x(event.first), x(event.until)];
      ctx.fillStyle = colour(plot, EVENT_COLOURS[event.kind] ?? event.kind);
      ctx.globalAlpha = 0.55;
      ctx.fillRect(start, bbox.top, ratio, bbox.height);
      ctx.fillRect(start, bbox.top, end - start, 3 * ratio);
      ctx.globalAlpha = 1;
      const label = shortened(ctx, event.name, right);
      const width = ctx.measureText(`${label}   `).width;
      const left = Math.max(0, Math.min(start, right - width));
      const row = taken.findIndex((labels) =>
        labels.every(([a, z]) => left > z || a > left + width),
      );
      if (row < 0) continue;
      taken[row].push([left, left + width]);
      ctx.fillText(label, left, bbox.top - (3 + 14 * row) * ratio);
    }
    ctx.restore();
  }
  function zoom(plot) {
    const { left, width } = plot.select;
    if (!width || !plot.cursor.event) return;
    const [first, until] = [left, left + width].map((x) => Math.round(plot.posToVal(x, "x")));
    location.assign(`${plot.root.closest(".charts").dataset.url}&first=${first}&until=${until}`);
  }

  function create(element, { unit, lines, limits }, data) {
    // Without the pointer, the legend has the newest values.
    const value = (_plot, point, line, index) =>
      format(index == null ? newest.get(element)[line - 1] : point, unit);
    const line = (label, [name, dash], width) => ({
      label,
      dash,
      width,
      value,
      stroke: (plot) => colour(plot, name),
      name,
      points: { show: false, size: 4, filter: isolatedPoints },
    });
    const axis = {
      font: FONT,
      stroke: (plot) => colour(plot, "text-2"),
      grid: { stroke: (plot) => colour(plot, "line"), width: 1 },
      ticks: { show: false },
    };
    const options = {
      width: element.clientWidth,
      height: HEIGHT,
      padding: [() => 4 + 14 * Math.min(3, timeline.events.length || 1), 16, 0, 0],
      tzDate: (second) => uPlot.tzDate(new Date(second * 1000), zone),
      cursor: { y: false, sync: { key: "charts" }, drag: { setScale: false, dist: 8 } },
      legend: {
        markers: {
          stroke: (plot, index) => `var(--${plot.series[index].name})`,
          dash: (plot, index) => (plot.series[index].dash ? "dashed" : "solid"),
        },
      },
      scales: {
        x: { range: () => [timeline.span.first, timeline.span.until] },
        y: { range: (_plot, _least, most) => [0, 1.08 * most || 1] },
      },
      series: [
        { value: (_plot, second) => (second == null ? "Newest values" : describe(second)) },
        ...lines.map(([label], index) => line(label, LINES[index % LINES.length], 1.75)),
        ...limits.map(([label]) => line(label, ["danger", [4, 4]], 1)),
      ],
      axes: [
        {
          ...axis,
          size: 28,
          space: 75,
          values: (_plot, ticks, _axis, _space, step) => ticks.map((at) => timeLabel(at, step)),
        },
        {
          ...axis,
          size: 62,
          space: 28,
          ...(unit === "bytes" && { incrs: BINARY_STEPS }),
          values: (_plot, ticks) => ticks.map((tick) => format(tick, unit)),
        },
      ],
      hooks: { drawAxes: [drawEvents], setSelect: [zoom] },
    };
    return new uPlot(options, data, element);
  }
  /** A value between two gaps has no line, so it gets a dot. */
  const isolatedPoints = ({ data }, line) =>
    [...data[line].keys()].filter(
      (at) => data[line][at] != null && data[line][at - 1] == null && data[line][at + 1] == null,
    );

  const sizes = new ResizeObserver((entries) => {
    for (const { target } of entries)
      plots.get(target)?.setSize({ width: target.clientWidth, height: HEIGHT });
  });
  function remove(element) {
    plots.get(element)?.destroy();
    plots.delete(element);
    sizes.unobserve(element);
  }
  function drawAll() {
    for (const element of plots.keys()) if (!element.isConnected) remove(element);
    const charts = document.querySelector(".charts");
    if (!charts) return;
    timeline = JSON.parse(charts.dataset.timeline);
    timeline.events.sort((a, b) => EVENT_ORDER.indexOf(a.kind) - EVENT_ORDER.indexOf(b.kind));
    zone = charts.dataset.zone;
    for (const element of charts.querySelectorAll(".plot")) {
      const chart = JSON.parse(element.parentElement.dataset.chart);
      const { first, slot_seconds } = timeline.span;
      const times = chart.lines[0][1].map((_, slot) => first + slot * slot_seconds);
      const limits = chart.limits.map(([, limit]) => times.map(() => limit));
      const data = [times, ...chart.lines.map(([, values]) => values), ...limits];
      const labels = [...chart.lines, ...chart.limits].map(([label]) => label).join("\n");
      newest.set(element, [...chart.newest, ...chart.limits.map(([, limit]) => limit)]);
      if (plots.has(element) && element.dataset.drawn === labels) plots.get(element).setData(data);
      else {
        remove(element);
        element.dataset.drawn = labels;
        plots.set(element, create(element, chart, data));
        sizes.observe(element);
      }
    }
  }
  drawAll();
  document.fonts.ready.then(drawAll);
  document.addEventListener("htmx:afterSettle", ({ target }) => {
    if (target.querySelector(".charts")) drawAll();
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawAll);
  new MutationObserver(drawAll).observe(document.documentElement, { attributes: true });
})();
