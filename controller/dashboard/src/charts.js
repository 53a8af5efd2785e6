
// Draws the charts that pages/chart.rs describes. It follows uPlot in one module, which page.js loads when a view has charts.

const clock = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const shortClock = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const rounded = (value) => String(Number(value >= 1000 ? value.toFixed(0) : value.toPrecision(3)));
const compact = (value) => (value >= 1e6 ? `${rounded(value / 1e6)}M` : value >= 1e4 ? `${rounded(value / 1e3)}k` : rounded(value));
const DECIMAL_STEPS = Array.from({ length: 13 }, (_, power) => [1, 2, 5].map((step) => step * 10 ** power)).flat();

// `least` is the smallest top of the axis, so that noise does not fill a chart.
const UNITS = {
  replicas: { format: compact, least: 1, steps: DECIMAL_STEPS },
  number: { format: compact, least: 1 },
  per_second: { format: (value) => `${compact(value)}/s`, least: 1 },
  per_hour: { format: (value) => `${compact(value)}/h`, least: 0.001 },
  milliseconds: { format: (value) => (value >= 1000 ? `${rounded(value / 1000)} s` : `${rounded(value)} ms`), least: 1 },
  cpus: { format: (value) => (value >= 1 ? `${compact(value)} CPU` : `${rounded(value * 1000)}m`), least: 0.01 },
  mebibytes: {
    format: (value) => (value >= 2 ** 20 ? `${rounded(value / 2 ** 20)} TiB` : value >= 1024 ? `${rounded(value / 1024)} GiB` : `${rounded(value)} MiB`),
    least: 1,
    steps: Array.from({ length: 40 }, (_, power) => 2 ** (power - 2)),
  },
};
const MARK_COLORS = { bad: "red", warning: "amber" };
const MARK_DISTANCE_PX = 5;
const MIN_DRAG_PX = 8;
const MIN_RANGE_S = 10;

// By their figures.
export const charts = new Map();
let marks = [];
let marksSource;
// The range of time that all charts show, in seconds. Null: all data.
let zoom = null;
let isDragging = false;

// A canvas cannot use the style sheet's variables.
const colors = new Map();
function color(name, opacity = 1) {
  if (!colors.has(name)) {
    const probe = document.body.appendChild(document.createElement("i"));
    probe.style.color = `var(--${name})`;
    colors.set(name, getComputedStyle(probe).color.match(/[\d.]+/g).slice(0, 3).join(" "));
    probe.remove();
  }
  return `rgb(${colors.get(name)} / ${opacity})`;
}

function parse(table, lines) {
  const rows = table.split("\n").filter(Boolean).map((row) => row.split(","));
  return Array.from({ length: lines + 1 }, (_, column) => rows.map((row) => (row[column] ? Number(row[column]) : null)));
}

// A value between two gaps has no line, so it gets a dot.
function isolatedPoints(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);
}

function seriesOf(line) {
  const isStepped = line.shape === "steps" || line.shape === "reference";
  const isFilled = line.shape === "steps" || line.shape === "area";
  return {
    label: line.label,
    stroke: () => color(line.color),
    fill: isFilled ? () => color(line.color, 0.14) : undefined,
    width: 2,
    dash: line.shape === "reference" ? [5 * devicePixelRatio, 4 * devicePixelRatio] : undefined,
    paths: isStepped ? uPlot.paths.stepped({ align: 1 }) : undefined,
    points: { show: false, filter: isolatedPoints, size: 5, fill: () => color(line.color) },
  };
}

function axesOf(unit) {
  const common = {
    stroke: () => color("quiet"),
    font: `11px ${getComputedStyle(document.body).fontFamily}`,
    grid: { stroke: () => color("rule", 0.7), width: 1 },
    ticks: { show: false },
  };
  const times = (plot, ticks, axis, space, step) => ticks.map((tick) => (step < 60 ? clock : shortClock).format(tick * 1000));
  return [
    { ...common, size: 24, space: 60, values: times },
    { ...common, size: 60, space: 20, incrs: unit.steps, values: (plot, ticks) => ticks.map(unit.format) },
  ];
}

function timeRange(plot) {
  const times = plot.data[0];
  const end = times.at(-1) ?? Date.now() / 1000;
  return zoom ?? [Math.min(times[0] ?? end, end - MIN_RANGE_S), end];
}

function drawMarks(plot) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  for (const mark of marks) {
    const x = Math.round(plot.valToPos(mark.at, "x", true)) + 0.5;
    if (x < bbox.left || x > bbox.left + bbox.width) continue;
    ctx.strokeStyle = color(MARK_COLORS[mark.tone] ?? "quiet", mark.tone in MARK_COLORS ? 1 : 0.6);
    ctx.setLineDash(mark.tone in MARK_COLORS ? [] : [2 * devicePixelRatio, 3 * devicePixelRatio]);
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

function element(tag, className, ...children) {
  const created = Object.assign(document.createElement(tag), { className });
  created.append(...children);
  return created;
}

// All charts show the pointer's line. The style sheet shows the values only in the chart under the pointer.
function showValues(plot, tooltip, { lines, unit }) {
  const { idx: index, left } = plot.cursor;
  tooltip.hidden = index == null || left < 0 || plot.data[0][index] == null;
  if (tooltip.hidden) return;
  const rows = lines.map((line, series) => {
    const value = plot.data[series + 1][index];
    const swatch = element("i", "");
    swatch.style.background = `var(--${line.color})`;
    return element("p", "value", swatch, line.label, element("b", "", value == null ? "no data" : UNITS[unit].format(value)));
  });
  const near = marks.filter((mark) => Math.abs(plot.valToPos(mark.at, "x") - left) <= MARK_DISTANCE_PX).slice(0, 3);
  tooltip.replaceChildren(element("p", "quiet", clock.format(plot.data[0][index] * 1000)), ...rows, ...near.map((mark) => element("p", "mark", mark.text)));
  const [width, room] = [tooltip.offsetWidth, plot.over.clientWidth];
  const beside = left + 12 + width <= room ? left + 12 : left - 12 - width;
  tooltip.style.left = `${Math.max(beside, -plot.over.offsetLeft)}px`;
}

function setZoom(range) {
  zoom = range;
  document.documentElement.toggleAttribute("data-zoomed", zoom !== null);
  for (const { plot } of charts.values()) plot.setData(plot.data);
}

function zoomToSelection(plot) {
  const { left, width } = plot.select;
  plot.setSelect({ width: 0, height: 0 }, false);
  if (width < MIN_DRAG_PX) return;
  const start = plot.posToVal(left, "x");
  setZoom([start, Math.max(plot.posToVal(left + width, "x"), start + MIN_RANGE_S)]);
}

const sizeOf = (drawing) => ({ width: drawing.clientWidth, height: parseInt(getComputedStyle(drawing).getPropertyValue("--height")) });

const resizes = new ResizeObserver((entries) => {
  for (const { target } of entries) {
    const plot = charts.get(target.parentElement)?.plot;
    if (plot && plot.width !== target.clientWidth) requestAnimationFrame(() => plot.setSize(sizeOf(target)));
  }
});

function create(figure, table) {
  const description = JSON.parse(figure.dataset.chart);
  const unit = UNITS[description.unit];
  const drawing = figure.querySelector(".drawing");
  const tooltip = element("div", "tooltip");
  const options = {
    ...sizeOf(drawing),
    padding: [8, 22, 0, 0],
    series: [{}, ...description.lines.map(seriesOf)],
    axes: axesOf(unit),
    scales: { x: { range: timeRange }, y: { range: (plot, min, max) => [0, 1.1 * Math.max(max ?? 0, unit.least)] } },
    legend: {
      live: false,
      markers: {
        stroke: (plot, series) => `var(--${description.lines[series - 1].color})`,
        dash: (plot, series) => (description.lines[series - 1].shape === "reference" ? "dashed" : "solid"),
        fill: () => null,
      },
    },
    cursor: {
      y: false,
      points: { size: 7 },
      drag: { setScale: false },
      sync: { key: "page", filters: { pub: (type) => type === "mousemove" || type === "mouseleave" } },
    },
    hooks: { draw: [drawMarks], setCursor: [(plot) => showValues(plot, tooltip, description)], setSelect: [zoomToSelection] },
  };
  const plot = new uPlot(options, parse(table, description.lines.length), drawing);
  tooltip.hidden = true;
  plot.over.append(tooltip);
  plot.over.addEventListener("mousedown", (event) => (isDragging = event.button === 0));
  plot.over.addEventListener("dblclick", () => setZoom(null));
  resizes.observe(drawing);
  return { plot, drawing, table, description: figure.dataset.chart };
}

// Brings the charts in line with the view. Those that exist keep their zoom, their pointer and their hidden lines.
export function update() {
  // The time axis must not move under a selection.
  if (isDragging) return;
  const list = document.getElementById("marks");
  const haveMarksChanged = marksSource !== list?.outerHTML;
  marksSource = list?.outerHTML;
  marks = [...(list?.children ?? [])].map((item) => ({ at: item.dataset.ms / 1000, tone: item.className, text: item.textContent }));
  for (const [figure, chart] of charts) {
    if (figure.isConnected && figure.dataset.chart === chart.description) continue;
    resizes.unobserve(chart.drawing);
    chart.plot.destroy();
    charts.delete(figure);
  }
  for (const figure of document.querySelectorAll("figure.chart")) {
    const table = figure.querySelector("pre").textContent;
    const chart = charts.get(figure);
    if (!chart) {
      charts.set(figure, create(figure, table));
    } else if (chart.table !== table || haveMarksChanged) {
      chart.table = table;
      chart.plot.setData(parse(table, chart.plot.series.length - 1));
    }
  }
}

function redraw() {
  colors.clear();
  for (const { plot } of charts.values()) plot.redraw(false);
}

// It waits for uPlot's own listener, which ends the selection.
window.addEventListener("mouseup", () => {
  if (!isDragging) return;
  isDragging = false;
  setTimeout(update);
});
document.addEventListener("click", (event) => event.target.matches(".unzoom") && setZoom(null));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
new MutationObserver(redraw).observe(document.documentElement, { attributeFilter: ["data-theme"] });
