// A live chart of one or two series. The pointer and the arrow keys choose a point to read.

import { h, patch } from "./dom.js";
import { happenedMs } from "./fields.js";
import { dateTime, day, duration, timeOfDay, visible } from "./format.js";
import { bounds, paths, percent } from "./plot.js";
import { Series } from "./series.js";
import { boardNowMs } from "./status.js";
import { hint, problem, row, stack, text } from "./widgets.js";

const CLOCK_SLACK_MS = 60_000;
const OLD_MS = 15_000;
const DAY_MS = 86_400_000;

export class Chart {
  #values = h("div", { class: "row values" });
  #yAxis = h("div", { class: "axis y", "aria-hidden": "true" });
  #xAxis = h("div", { class: "axis x", "aria-hidden": "true" });
  #caption = stack();
  #chosenMs = null;
  #untilMs = 0;
  #loaded = false;
  #plot = h("svg", {
    role: "img",
    tabindex: 0,
    viewBox: "0 0 100 100",
    preserveAspectRatio: "none",
    onpointerdown: (event) => this.#point(event),
    onpointermove: (event) => this.#point(event),
    onpointerleave: () => this.#choose(null),
    onblur: () => this.#choose(null),
    onkeydown: (event) => this.#step(event),
  });
  error = null;

  /** `lines` are arguments for Series, `format` gives a value its unit, and the scale includes `floor`. */
  constructor({ title, lines, format, floor = Infinity, control }, rangeMs) {
    Object.assign(this, { title, format, floor, rangeMs, series: lines.map((line) => new Series(line)) });
    const plot = h("div", { class: "plot" }, this.#yAxis, this.#plot, this.#xAxis);
    this.element = h(
      "section",
      { class: "card chart" },
      row(h("h2", {}, text(title)), control),
      this.#values,
      plot,
      this.#caption,
    );
    this.draw();
  }

  async load() {
    const now = boardNowMs();
    try {
      for (const series of this.series) await series.load(now - this.rangeMs, now + CLOCK_SLACK_MS);
      this.error = null;
    } catch (error) {
      this.error = error;
    }
    this.#loaded = true;
    this.draw();
  }

  /** Whether the chart lacks values, and has to be loaded again. */
  get stale() {
    return !this.#loaded || this.error !== null || this.series.some((series) => series.stale);
  }

  add({ events, gap }) {
    for (const series of this.series) {
      series.stale ||= gap;
      for (const event of events) if (happenedMs(event) <= boardNowMs() + CLOCK_SLACK_MS) series.add(event);
    }
    this.draw();
  }

  draw() {
    // The leader's clock gives events their time, and may be a little ahead of this node's.
    const now = boardNowMs();
    const until = Math.max(now, ...this.series.map((series) => series.points.at(-1)?.ms ?? now));
    this.#untilMs = until;
    const from = until - this.rangeMs;
    for (const series of this.series) series.dropBefore(from);
    const points = this.series.flatMap((series) => series.points);
    const [min, max] = points.length
      ? [Math.min(...points.map((each) => each.min)), Math.max(...points.map((each) => each.max))]
      : [0, 0];
    const [low, high] = bounds(Math.min(this.floor, min), max);
    const summary = points.length ? `Lowest ${this.format(min)}, highest ${this.format(max)}` : this.#whyEmpty();
    const tick = (ms) => (this.rangeMs > DAY_MS ? day : timeOfDay)(new Date(ms));
    this.#drawLines(
      (ms) => percent(ms, from, until),
      (value) => percent(value, high, low),
    );
    this.#plot.setAttribute("aria-label", `${visible(this.title, 80)}. ${summary}. The arrow keys read single values.`);
    patch(
      this.#yAxis,
      points.length > 0 && [high, (low + high) / 2, low].map((value) => h("span", {}, this.format(value))),
    );
    patch(
      this.#xAxis,
      [from, (from + until) / 2, until].map((ms) => h("span", {}, tick(ms))),
    );
    patch(
      this.#values,
      this.series.map((series, index) => this.#value(series, index)),
    );
    patch(this.#caption, this.#describe(summary));
  }

  #whyEmpty() {
    const series = this.series.find(({ otherFields }) => otherFields);
    if (!series) return "No values in this time. Try a longer range";
    const others = series.otherFields.map((name) => visible(name, 40)).join(", ");
    const found = `There are events, but none has a number in the field ${visible(series.query.field, 80)}`;
    return others ? `${found}. The last one has numbers in ${others}` : found;
  }

  #drawLines(x, y) {
    const shapes = ({ points }) =>
      Object.entries(paths(points, x, y)).map(([name, d]) => h("path", { class: name, d }));
    patch(
      this.#plot,
      h("path", { class: "grid", d: "M0,0H100M0,50H100M0,100H100" }),
      this.series.map((series, index) => h("g", { class: `series-${index}` }, shapes(series))),
      this.#chosenMs !== null && h("path", { d: `M${x(this.#chosenMs)},0V100` }),
    );
  }

  #value(series, index) {
    const point = this.#shownPoint(series);
    const key =
      series.label && h("small", { class: `series-${index}` }, h("span", { class: "key" }), `${series.label} `);
    const ageMs = point && this.#chosenMs === null ? this.#untilMs - point.ms : 0;
    const age = ageMs > Math.max(OLD_MS, this.rangeMs / 50) && h("small", {}, ` ${duration(ageMs / 1000)} ago`);
    return h("span", {}, key, h("strong", {}, point ? this.format(point.last) : "–"), age);
  }

  #describe(summary) {
    if (this.error) return problem(this.error);
    if (!this.#loaded) return hint("Loading…");
    const point = this.#chosenMs !== null && this.#shownPoint(this.series[0]);
    if (point)
      return hint(
        `${dateTime(new Date(point.ms))}: `,
        [...new Set([point.min, point.max].map(this.format))].join(" to "),
      );
    return hint(
      `${summary}.`,
      this.series.some((series) => series.sampled) && " This is a sample, so short peaks may be missing.",
    );
  }

  #shownPoint({ points }, ms = this.#chosenMs) {
    if (ms === null) return points.at(-1);
    return points.reduce((best, point) => (Math.abs(point.ms - ms) < Math.abs(best.ms - ms) ? point : best), points[0]);
  }

  #point({ clientX }) {
    const { right, width } = this.#plot.getBoundingClientRect();
    this.#choose(this.#shownPoint(this.series[0], this.#untilMs - ((right - clientX) / width) * this.rangeMs));
  }

  #step({ key }) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
    const [series] = this.series;
    if (step) this.#choose(series.points[series.points.indexOf(this.#shownPoint(series)) + step]);
  }

  #choose(point) {
    this.#chosenMs = point?.ms ?? null;
    this.#caption.ariaLive = point ? "polite" : "off";
    this.draw();
  }
}
