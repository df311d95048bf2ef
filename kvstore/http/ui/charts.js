// Rates, latencies and errors of the last hour. Times in which nodes were down are shaded.

// `uPlot` is a global, which index.html loads: its minified build is not a module.
import { $, count, element, milliseconds, show } from "./text.js";

const CHARTS = [
  { title: "Operations per second", unit: count, series: [["reads", 1, "--accent"], ["writes", 2, "--good"]] },
  // Half of the answers take a small part of the time of the slowest: only this scale shows both.
  { title: "Latency", unit: milliseconds, isLogarithmic: true, series: [["median", 4, "--accent"], ["p99", 5, "--warn"]] },
  { title: "Errors per second", unit: count, series: [["errors", 3, "--bad"]] },
];
const STEP = 5; // seconds; a node takes its samples at least so far apart
const LATE = 3 * STEP; // a node whose newest sample is older than this is not waited for
const HEIGHT = 150;

let plots = [];
let outages = [];
let newest = "";

export function showCharts(state) {
  show($("chart-node"), element("option", { value: "" }, "all nodes"),
    state.nodes.map((node) => element("option", { value: node.name, "data-key": node.name }, node.name)));
  $("chart-node").value = state.chosen ?? "";
  const columns = columnsOf(state, state.chosen);
  outages = state.events.filter((event) => event.level === "problem").map((event) => [event.at_ms / 1000, event.until_ms ? event.until_ms / 1000 : Infinity]);
  const drawn = JSON.stringify([columns, outages]);
  if (drawn === newest || !(plots.length || columns[0].length)) return;
  newest = drawn;
  if (!plots.length) plots = CHARTS.map(make);
  plots.forEach((plot, at) => {
    const data = CHARTS[at].series.map(([, column]) => columns[column]);
    plot.root.parentNode.hidden = CHARTS[at].title.startsWith("Errors") && !data[0].some(Boolean);
    plot.setData([columns[0], ...(CHARTS[at].isLogarithmic ? data.map((values) => values.map((value) => value || null)) : data)]);
  });
}

// Merges the samples of several nodes into steps of a few seconds: the sum of the rates, and the
// highest latency. Each node samples at its own times, so a sample counts for every step since the
// node's previous sample, and a step is drawn only when all running nodes have reported it.
function columnsOf(state, name) {
  const chosen = name ? [state.history[name] ?? []] : Object.values(state.history);
  const now = state.unix_ms / 1000;
  const end = Math.min(...chosen.map((samples) => samples.at(-1)?.[0]).filter((at) => at > now - LATE));
  const steps = new Map();
  for (const samples of chosen) {
    samples.forEach((sample, index) => {
      const previous = samples[index - 1]?.[0] ?? 0;
      const start = Math.max(sample[0] - previous > LATE ? sample[0] - STEP : previous, now - 3600); // a long gap is a downtime
      for (let at = Math.floor(Math.min(sample[0], end) / STEP) * STEP; at > start; at -= STEP) {
        const sum = steps.get(at);
        if (!sum) steps.set(at, [at, ...sample.slice(1)]);
        else for (let i = 1; i < 6; i += 1) sum[i] = i < 4 ? sum[i] + sample[i] : Math.max(sum[i], sample[i]);
      }
    });
  }
  const rows = [...steps.values()].sort((one, other) => one[0] - other[0]);
  return [0, 1, 2, 3, 4, 5].map((column) => rows.map((row) => row[column]));
}

function make({ title, unit, isLogarithmic, series }) {
  const box = element("div", { class: "chart" }, element("h3", {}, title));
  $("charts").append(box);
  const style = getComputedStyle(document.documentElement);
  const axis = { stroke: () => style.getPropertyValue("--quiet"), font: "12px system-ui, sans-serif", grid: { stroke: () => style.getPropertyValue("--line"), width: 1 }, ticks: { show: false } };
  const value = (_, number) => (number == null ? "–" : unit(number));
  const plot = new uPlot({
    width: box.clientWidth || 380,
    height: HEIGHT,
    scales: { y: isLogarithmic ? { distr: 3 } : { range: (_, low, high) => [0, Math.max(high * 1.1, 1)] } },
    axes: [
      { ...axis, size: 28, values: "{HH}:{mm}", space: 60, incrs: [60, 120, 300, 600, 900, 1800] },
      { ...axis, size: isLogarithmic ? 76 : 50, values: (_, splits) => splits.map((split) => (split == null || (!isLogarithmic && split % 1) ? "" : unit(split))) },
    ],
    series: [
      { label: "at", value: "{HH}:{mm}:{ss}" },
      ...series.map(([label, , colour]) => ({ label, width: 1.5, points: { show: false }, stroke: () => style.getPropertyValue(colour), value })),
    ],
    hooks: { drawClear: [shadeOutages], setLegend: [showNewest] },
  }, [[], ...series.map(() => [])], box);
  new ResizeObserver(() => box.clientWidth && plot.setSize({ width: box.clientWidth, height: HEIGHT })).observe(box);
  return plot;
}

// Unless the pointer is on the chart, its legend has the newest values.
function showNewest(plot) {
  if (plot.cursor.idx == null) plot.setLegend({ idx: plot.data[0].length - 1 }, false);
}

function shadeOutages(plot) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.fillStyle = getComputedStyle(document.documentElement).getPropertyValue("--outage");
  for (const [from, until] of outages) {
    const left = Math.max(plot.valToPos(from, "x", true), bbox.left);
    const right = until === Infinity ? bbox.left + bbox.width : Math.min(plot.valToPos(until, "x", true), bbox.left + bbox.width);
    if (right > left) ctx.fillRect(left, bbox.top, Math.max(right - left, 2), bbox.height);
  }
  ctx.restore();
}
