// Charts of the last day's CPU usage, memory usage and requests.
import { attribute, h, svg, text } from "./dom.js";
import { poll } from "./http.js";
import { notices } from "./parts.js";
import { memory, number, processors, shortClock } from "./words.js";

// In milliseconds.
const REFRESH = 60_000;
const HOUR = 3_600_000;
/** The width and height of a chart's coordinate system. */
const SIZE = 1000;

/** @typedef {{time: number, cpu: number, memoryMib: number, requests: number, errors: number, isPartial: boolean}} UsagePoint */

/**
 * @param {string} title
 * @param {"cpu" | "memoryMib" | "requests" | "errors"} key
 * @param {(value: number) => string} format
 * @returns {Widget<{start: number, end: number, step: number, points: UsagePoint[]}>}
 */
function chart(title, key, format) {
  const [partial, area, line, cursor] = ["partial", "area", "line", "guide"].map((name) =>
    svg("path", { class: name }),
  );
  const grid = svg("path", { class: "grid", d: [0, SIZE / 2, SIZE].map((y) => `M0 ${y}H${SIZE}`).join("") });
  const plot = svg(
    "svg",
    { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none", role: "img" },
    partial,
    grid,
    area,
    line,
    cursor,
  );
  const [readout, yAxis, xAxis] = [h("span"), h("div", { class: "y" }), h("div", { class: "x" })];
  return {
    element: h("figure", { class: "card chart" }, h("figcaption", {}, h("b", {}, title), readout), yAxis, plot, xAxis),
    update({ start, end, step, points }) {
      const peak = Math.max(0, ...points.map((point) => point[key]));
      const top = 2 * roundUp(Math.max(1, peak / 2), key === "memoryMib" ? 4 : 10);
      const x = (/** @type {number} */ time) => Math.min(SIZE, (SIZE * (time - start)) / (end - start)).toFixed(1);
      const y = (/** @type {UsagePoint} */ point) => (SIZE * (1 - point[key] / top)).toFixed(1);
      const runs = splitAtGaps(points, step);
      const paths = runs.map(
        (run) => `M${run.map((point) => `${x(point.time)} ${y(point)}H${x(point.time + step)}`).join("L")}`,
      );
      attribute(line, "d", paths.join(""));
      attribute(area, "d", paths.map((path, index) => `${path}V${SIZE}H${x(runs[index][0].time)}Z`).join(""));
      const incomplete = points.filter((point) => point.isPartial);
      attribute(partial, "d", incomplete.map(({ time }) => `M${x(time)} 0V${SIZE}H${x(time + step)}V0Z`).join(""));
      yAxis.replaceChildren(...[top, top / 2, 0].map((value) => h("span", {}, format(value))));
      xAxis.replaceChildren(
        ...[0, 1, 2, 3, 4].map((tick) => h("span", {}, shortClock(start + ((end - start) * tick) / 4))),
      );

      const sum = points.reduce((sum, point) => sum + point[key], 0);
      const total = key === "requests" || key === "errors" ? `${format(sum)} in total, ` : "";
      const summary = points.length ? `${total}highest ${format(peak)}` : "no samples in this period";
      attribute(plot, "aria-label", `${title}: ${summary}`);
      text(readout, summary);
      plot.onpointermove = ({ clientX }) => {
        const { left, width } = plot.getBoundingClientRect();
        const time = start + ((end - start) * (clientX - left)) / width;
        const point = points.find((point) => point.time <= time && time < point.time + step);
        attribute(cursor, "d", `M${x(time)} 0V${SIZE}`);
        text(
          readout,
          `${shortClock(time)}: ${point ? format(point[key]) : "no sample"}${point?.isPartial ? " or more" : ""}`,
        );
      };
      plot.onpointerleave = () => {
        attribute(cursor, "d", "");
        text(readout, summary);
      };
    },
  };
}

/** Rounds up to one significant digit. @param {number} value @param {number} base */
function roundUp(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  return Math.ceil(value / unit) * unit;
}

/**
 * Runs of consecutive samples, so that no line crosses a time without any.
 * @param {UsagePoint[]} points
 * @param {number} step
 */
function splitAtGaps(points, step) {
  /** @type {UsagePoint[][]} */
  const runs = [];
  points.forEach((point, index) => {
    if (index > 0 && point.time - points[index - 1].time <= step) runs[runs.length - 1].push(point);
    else runs.push([point]);
  });
  return runs;
}

/** @param {string} address @param {string} scope What the samples cover. */
export const usageCharts = (address, scope) =>
  historyPanel(address, scope, [chart("CPU cores", "cpu", processors), chart("Memory", "memoryMib", memory)]);

/** @param {string} route */
export const requestCharts = (route) =>
  historyPanel(`/routes/${encodeURIComponent(route)}/usage`, `The requests for ${route} on all nodes`, [
    chart("Requests", "requests", number),
    chart("Errors (5xx)", "errors", number),
  ]);

/**
 * @param {string} address
 * @param {string} scope What the samples cover.
 * @param {ReturnType<typeof chart>[]} charts
 * @returns {Panel}
 */
function historyPanel(address, scope, charts) {
  const [warnings, caption] = [notices(), h("span", { class: "dim" }, "Loading…")];
  /** @type {UsageHistory | undefined} */
  let history;
  const draw = () => {
    if (!history) return;
    const { startMs, stepMs: step } = history;
    // A sample covers the step before its time.
    const end = startMs + (history.points.length - 1) * step;
    const start = end - Number(period.value) * HOUR;
    const points = history.points.flatMap((point, index) => {
      const time = startMs + (index - 1) * step;
      if (!point || time < start) return [];
      return { ...point, time, cpu: point.nanoCpus / 1e7, memoryMib: point.memoryBytes / 2 ** 20 };
    });
    for (const { update } of charts) update({ start, end, step, points });
    const hasPartial = points.some((point) => point.isPartial);
    text(caption, `${scope}, per minute.${hasPartial ? " Grey periods lack the samples of some nodes." : ""}`);
  };
  const options = [24, 6, 1].map((value) => h("option", { value }, value > 1 ? `Last ${value} hours` : "Last hour"));
  const period = h("select", { "aria-label": "Period", on: { change: draw } }, options);
  /** @param {UsageHistory} response */
  const onResponse = (response) => {
    // A few minutes of samples would be invisible on the scale of a day.
    if (!history && response.points.findIndex(Boolean) >= response.points.length - HOUR / response.stepMs)
      period.value = "1";
    history = response;
    warnings.update(response.missingNodes.map(({ hostname, error }) => `No samples from ${hostname}: ${error}`));
    draw();
  };
  const close = poll(address, REFRESH, onResponse, (error) => {
    warnings.update([`Cannot load the usage: ${error}`]);
    if (!history) text(caption, "");
  });
  const figures = h("div", { class: "charts" }, ...charts.map(({ element }) => element));
  return { element: h("div", {}, h("div", { class: "row tools" }, period, caption), warnings.element, figures), close };
}
