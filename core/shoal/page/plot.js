// The geometry of a chart: its scale, and the SVG paths for its points.

/** Round bounds around the values from `min` to `max`, with a round value halfway between them. */
export function bounds(min, max) {
  const span = Math.max(max / 2 - min / 2, Math.abs(max) / 100) || 0.5;
  const power = 10 ** Math.floor(Math.log10(span));
  for (const step of [1, 2, 5, 10, 20].map((factor) => factor * power)) {
    const low = Math.floor(min / step) * step;
    if (low + 2 * step >= max) return [low, low + 2 * step];
  }
  return [min, max];
}

/** Split points where they are much further apart than usual, so that an outage is not drawn as a line. */
function unbrokenRuns(points) {
  const distances = points.slice(1).map((point, index) => point.ms - points[index].ms);
  const usual = [...distances].sort((a, b) => a - b)[(distances.length - 1) >> 1];
  const runs = [];
  for (const [index, point] of points.entries()) {
    if (distances[index - 1] <= 5 * usual) runs.at(-1).push(point);
    else runs.push([point]);
  }
  return runs;
}

/** Paths for the range of each interval, its last value, and points that stand alone or are the newest. */
export function paths(points, x, y) {
  const runs = unbrokenRuns(points);
  const along = (run, key) => run.map((point) => `${x(point.ms)},${y(point[key])}`);
  const marked = runs.filter((run) => run.length === 1 || run === runs.at(-1));
  return {
    band: runs.map((run) => `M${[...along(run, "max"), ...along(run, "min").reverse()].join("L")}Z`).join(""),
    line: runs.map((run) => `M${along(run, "last").join("L")}`).join(""),
    dots: marked.map((run) => `M${along(run.slice(-1), "last")}h0.01`).join(""),
  };
}

/** Where `value` lies between `from` and `to`, from 0 to 100. */
export const percent = (value, from, to) =>
  (Math.max(0, Math.min(1, (value - from) / (to - from) || 0)) * 100).toFixed(2);
