// Draws the timeline: the lock modes, the lost updates per second, and the actual and the expected
// balance, on one time axis. Coordinates are CSS pixels, so text keeps its size on any screen.

// The shortest time span that the axis covers.
const MIN_SPAN_MS = 30_000;
// The candidates for the distance between two labels of the time axis, in seconds.
const TICK_STEPS = [10, 20, 30, 60, 120, 300];
// An upper estimate of a character's width, to decide whether a label fits.
const CHARACTER_WIDTH = 7.5;

// The vertical extent of each part.
const MODE_BAND = { top: 0, bottom: 24 };
const LOST_PANEL = { top: 60, bottom: 130 };
const BALANCE_PANEL = { top: 170, bottom: 280 };
const HEIGHT = 304;

export const number = new Intl.NumberFormat("en");

// The backends whose usual spelling differs from their name in the sidecar's API.
const BACKEND_LABELS = {
  redis: "Redis", redlock: "Redlock", postgres: "Postgres", zookeeper: "ZooKeeper", kubernetes: "Kubernetes",
};

// Returns a label such as "Pawl on Redis".
export function withBackends(label, backends) {
  const names = backends.map((name) => BACKEND_LABELS[name] ?? name);
  return names.length > 0 ? `${label} on ${names.join(" and ")}` : label;
}

function svgElement(name, attributes, ...children) {
  const e = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) e.setAttribute(key, value);
  e.append(...children);
  return e;
}

function text(className, x, y, ...content) {
  return svgElement("text", { class: className, x, y }, ...content);
}

function shape(name, className, points) {
  const list = points.map((point) => point.map((n) => n.toFixed(1)).join()).join(" ");
  return svgElement(name, { class: className, points: list });
}

// Returns a function that maps the range from `low` to `high` onto the pixels from `from` to `to`.
function linearScale(low, high, from, to) {
  return (value) => from + ((value - low) / (high - low || 1)) * (to - from);
}

// Draws a horizontal line for each value, with its label to the left of the plot.
function drawGrid(plot, y, values) {
  return [...new Set(values)].flatMap((value) => [
    svgElement("line", { class: "grid", x1: plot.left, x2: plot.right, y1: y(value), y2: y(value) }),
    text("axis end", plot.left - 8, y(value) + 4, number.format(value)),
  ]);
}

// Splits the samples into phases with the same lock modes and backends. A rolling update has several
// at once. A sample's modes are those that were in use since the previous sample.
export function findPhases(samples, labels) {
  const phases = [];
  let lastBackends = [];
  for (const [index, { modes, backends }] of samples.slice(1).entries()) {
    // A sidecar that responds late names no backend, which must not begin a phase.
    if (backends?.length > 0) lastBackends = backends;
    const labelOf = (mode) => withBackends(labels[mode], mode === "sidecar" ? lastBackends : []);
    const label = modes.map(labelOf).join(" + ");
    if (phases.at(-1)?.label === label) continue;
    phases.push({ label, fromMs: samples[index].atMs, isLocked: !modes.includes("none") });
  }
  return phases;
}

// Draws a labelled band for each phase, and a marker across both panels where one begins.
function drawPhases(plot, phases) {
  return phases.map(({ label, fromMs, isLocked }, index) => {
    const left = plot.x(fromMs);
    const right = index + 1 < phases.length ? plot.x(phases[index + 1].fromMs) : plot.right;
    const width = Math.max(0, right - left);

    const group = svgElement(
      "g",
      { class: isLocked ? "phase locked" : "phase unlocked" },
      svgElement("title", {}, label),
      svgElement("rect", { x: left, y: MODE_BAND.top, width, height: MODE_BAND.bottom }),
    );
    if (width > label.length * CHARACTER_WIDTH + 8) {
      group.append(text("", left + 6, MODE_BAND.bottom - 8, label));
    }
    if (index > 0) {
      const extent = { x1: left, x2: left, y1: MODE_BAND.top, y2: BALANCE_PANEL.bottom };
      group.append(svgElement("line", { class: "marker", ...extent }));
    }
    return group;
  });
}

function drawLostUpdates(plot, samples) {
  // The replicas' clocks may differ, so a later sample can have a lower count.
  const intervals = samples.slice(1).map((sample, index) => {
    const previous = samples[index];
    const lost = Math.max(0, sample.totals.lostUpdates - previous.totals.lostUpdates);
    const seconds = Math.max(1, sample.atMs - previous.atMs) / 1000;
    return { fromMs: previous.atMs, toMs: sample.atMs, rate: lost / seconds };
  });

  const max = Math.ceil(Math.max(1, ...intervals.map(({ rate }) => rate)));
  const y = linearScale(0, max, LOST_PANEL.bottom, LOST_PANEL.top);
  const bars = intervals.filter(({ rate }) => rate > 0).map(({ fromMs, toMs, rate }) => {
    const size = { width: plot.x(toMs) - plot.x(fromMs), height: y(0) - y(rate) };
    return svgElement("rect", { class: "lost", x: plot.x(fromMs), y: y(rate), ...size });
  });

  const title = text("panel", 0, LOST_PANEL.top - 14, "Lost updates per second");
  return [...drawGrid(plot, y, [0, max]), ...bars, title];
}

// Drops the samples from before a large account was opened. That jump would flatten the lines.
function sinceLargeDeposit(samples) {
  const changes = samples.map((sample, index) => {
    return sample.totals.expected - (samples[index - 1] ?? sample).totals.expected;
  });
  const paidOut = changes.reduce((sum, change) => sum + Math.max(0, -change), 0);
  return samples.slice(Math.max(0, changes.findLastIndex((change) => change > 10 * paidOut)));
}

function drawBalances(plot, samples) {
  const values = samples.flatMap(({ totals }) => [totals.balance, totals.expected]);
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const y = linearScale(low, high, BALANCE_PANEL.bottom, BALANCE_PANEL.top);
  const points = (field) => samples.map(({ atMs, totals }) => [plot.x(atMs), y(totals[field])]);

  const title = text(
    "panel", 0, BALANCE_PANEL.top - 14, "Balance: ",
    svgElement("tspan", { class: "actual" }, "━ actual"), " versus ",
    svgElement("tspan", { class: "expected" }, "╍ expected"),
  );
  return [
    ...drawGrid(plot, y, [low, high]),
    shape("polygon", "gap", [...points("balance"), ...points("expected").reverse()]),
    shape("polyline", "actual", points("balance")),
    shape("polyline", "expected", points("expected")),
    title,
  ];
}

function drawTimeAxis(plot, startMs, endMs) {
  const pixelsPerSecond = plot.x(endMs) - plot.x(endMs - 1000);
  const step = TICK_STEPS.find((seconds) => seconds * pixelsPerSecond >= 80) ?? TICK_STEPS.at(-1);

  const labels = [text("axis end", plot.right, HEIGHT - 4, "now")];
  for (let ago = step; endMs - ago * 1000 >= startMs; ago += step) {
    const label = step < 60 ? `${ago} s ago` : `${ago / 60} min ago`;
    labels.push(text("axis middle", plot.x(endMs - ago * 1000), HEIGHT - 4, label));
  }
  return labels;
}

// Replaces the contents of `svg` with a response of /api/timeline.
export function drawTimeline(svg, { samples, labels }) {
  svg.setAttribute("height", HEIGHT);
  if (samples.length === 0) return svg.replaceChildren();

  // The left margin has room for the longest label of a balance.
  const balances = sinceLargeDeposit(samples);
  const lengths = balances.flatMap(({ totals }) => [totals.balance, totals.expected])
    .map((value) => number.format(value).length);
  const left = Math.max(4, ...lengths) * CHARACTER_WIDTH + 8;
  const right = svg.clientWidth;

  const endMs = samples.at(-1).atMs;
  const startMs = Math.min(samples[0].atMs, endMs - MIN_SPAN_MS);
  const plot = { left, right, x: linearScale(startMs, endMs, left, right) };

  const phases = findPhases(samples, labels);
  svg.setAttribute("aria-label", `Timeline. Lock modes: ${phases.map((p) => p.label).join(", then ")}`);
  svg.replaceChildren(
    ...drawPhases(plot, phases),
    ...drawLostUpdates(plot, samples),
    ...drawBalances(plot, balances),
    ...drawTimeAxis(plot, startMs, endMs),
  );
}
