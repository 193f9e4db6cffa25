// Draws the timeline: the lock modes, the lost updates per second, and the actual and the expected
// balance, on one time axis. Coordinates are CSS pixels, so text keeps its size on any screen.

// The shortest time span that the axis covers.
const MIN_SPAN_MS = 30_000;
// The candidates for the distance between two labels of the time axis, in seconds.
const TICK_STEPS = [10, 20, 30, 60, 120, 300];
// An upper estimate of a character's width, to decide whether a label fits.
const CHARACTER_WIDTH = 7.5;
// If the phases are narrower than this on average, their markers would hide the chart.
const MIN_MARKER_DISTANCE = 40;
// Narrower bars touch each other.
const MIN_SEPARATE_BAR_WIDTH = 4;

// The vertical extent of each part.
const MODE_BAND = { top: 0, bottom: 24 };
const LOST_PANEL = { top: 60, bottom: 130 };
const BALANCE_PANEL = { top: 170, bottom: 280 };
const HEIGHT = 304;

export const number = new Intl.NumberFormat("en");

// The number of styles that page.css has for phases with a lock.
const LOCKED_TONES = 4;

export function clockTime(atMs) {
  return new Date(atMs).toLocaleTimeString("en", { hourCycle: "h23" });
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

// Maps the label of each phase to its CSS classes. Different locks get different styles.
export function phaseClasses(phases) {
  const locked = [...new Set(phases.filter(({ kind }) => kind === "locked").map(({ label }) => label))];
  return new Map(phases.map(({ kind, label }) => {
    const tone = kind === "locked" ? ` tone-${locked.indexOf(label) % LOCKED_TONES}` : "";
    return [label, `phase ${kind}${tone}`];
  }));
}

/**
 * Returns a band or an entry of the legend. Both are HTML, so that they share their CSS patterns.
 *
 * @param {string} className
 * @param {string} label
 * @returns {HTMLElement}
 */
export function phaseElement(className, label) {
  const e = Object.assign(document.createElement("span"), { className, title: label });
  e.append(Object.assign(document.createElement("span"), { textContent: label }));
  return e;
}

// Draws a labelled band for each phase, and a marker across both panels where one begins. A gap
// covers the panels too.
function drawPhases(plot, phases) {
  const classes = phaseClasses(phases);
  const hasRoomForMarkers = (plot.right - plot.left) / phases.length >= MIN_MARKER_DISTANCE;

  return phases.map(({ kind, label, fromMs, toMs }, index) => {
    const left = plot.x(fromMs);
    const width = plot.x(toMs) - left;
    const height = kind === "gap" ? BALANCE_PANEL.bottom : MODE_BAND.bottom;

    const band = phaseElement(classes.get(label), label);
    if (width < label.length * CHARACTER_WIDTH + 20) band.replaceChildren();

    const group = svgElement("g", {}, svgElement("foreignObject", { x: left, y: MODE_BAND.top, width, height }, band));
    if (index > 0 && hasRoomForMarkers) {
      const extent = { x1: left, x2: left, y1: MODE_BAND.top, y2: BALANCE_PANEL.bottom };
      group.append(svgElement("line", { class: "marker", ...extent }));
    }
    return group;
  });
}

function drawLostUpdates(plot, losses) {
  const max = Math.max(1, ...losses.map(({ lostUpdates }) => lostUpdates));
  const y = linearScale(0, max, LOST_PANEL.bottom, LOST_PANEL.top);
  const bars = losses.map(({ fromMs, toMs, lostUpdates }) => {
    // Wide bars are a pixel apart, so that they can be counted. The smallest bar stays visible.
    const extent = plot.x(toMs) - plot.x(fromMs);
    const width = extent > MIN_SEPARATE_BAR_WIDTH ? extent - 1 : Math.max(1, extent);
    const size = { width, height: Math.max(1, y(0) - y(lostUpdates)) };
    const position = { x: plot.x(toMs) - size.width, y: y(0) - size.height };
    const tooltip = svgElement("title", {}, `${number.format(lostUpdates)} at ${clockTime(fromMs)}`);
    return svgElement("rect", { class: "lost", ...position, ...size }, tooltip);
  });

  const title = text("panel", 0, LOST_PANEL.top - 14, "Lost updates per second");
  return [...drawGrid(plot, y, [0, max]), ...bars, title];
}

// Drops the samples from before the first account was opened, or before a large deposit. That jump
// would flatten the lines.
export function sinceLargeDeposit(samples) {
  const changes = samples.map((sample, index) => {
    return sample.totals.expected - (samples[index - 1] ?? sample).totals.expected;
  });
  const paidOut = changes.reduce((sum, change) => sum + Math.max(0, -change), 0);
  const firstAccount = samples.findIndex(({ totals }) => totals.expected !== 0);
  const largeDeposit = changes.findLastIndex((change) => paidOut > 0 && change > 10 * paidOut);
  return samples.slice(Math.max(0, firstAccount, largeDeposit));
}

// Splits the samples into the runs between gaps.
function splitAtGaps(samples, phases) {
  const gaps = phases.filter(({ kind }) => kind === "gap");
  return [...Map.groupBy(samples, ({ atMs }) => gaps.findLast(({ toMs }) => toMs <= atMs)).values()];
}

function drawBalances(plot, samples, phases) {
  const values = samples.flatMap(({ totals }) => [totals.balance, totals.expected]);
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const y = linearScale(low, high, BALANCE_PANEL.bottom, BALANCE_PANEL.top);
  const lines = splitAtGaps(samples, phases).flatMap((run) => {
    const points = (field) => run.map(({ atMs, totals }) => [plot.x(atMs), y(totals[field])]);
    return [
      shape("polygon", "difference", [...points("balance"), ...points("expected").reverse()]),
      shape("polyline", "actual", points("balance")),
      shape("polyline", "expected", points("expected")),
    ];
  });

  const title = text(
    "panel", 0, BALANCE_PANEL.top - 14, "Balance: ",
    svgElement("tspan", { class: "actual" }, "━ actual"), ", ",
    svgElement("tspan", { class: "expected" }, "╍ expected"),
  );
  return [...drawGrid(plot, y, [low, high]), ...lines, title];
}

// An old chart gets clock times, because it no longer ends now.
function drawTimeAxis(plot, startMs, endMs, isStale) {
  const pixelsPerSecond = plot.x(endMs) - plot.x(endMs - 1000);
  const step = TICK_STEPS.find((seconds) => seconds * pixelsPerSecond >= 95) ?? TICK_STEPS.at(-1);

  const describe = (ago) => {
    if (isStale) return clockTime(endMs - ago * 1000);
    if (ago === 0) return "now";
    return step < 60 ? `${ago} s ago` : `${ago / 60} min ago`;
  };

  const labels = [text("axis end", plot.right, HEIGHT - 4, describe(0))];
  for (let ago = step; endMs - ago * 1000 >= startMs; ago += step) {
    labels.push(text("axis middle", plot.x(endMs - ago * 1000), HEIGHT - 4, describe(ago)));
  }
  return labels;
}

// Replaces the contents of `svg` with the `timeline` of /api/overview.
export function drawTimeline(svg, { samples, phases, losses }, isStale) {
  svg.setAttribute("height", HEIGHT);
  if (samples.length === 0) return svg.replaceChildren();

  // The left margin has room for the longest label of a balance.
  const balances = sinceLargeDeposit(samples);
  const lengths = balances.flatMap(({ totals }) => [totals.balance, totals.expected])
    .map((value) => number.format(value).length);
  const left = Math.max(4, ...lengths) * CHARACTER_WIDTH + 8;
  const right = svg.clientWidth;

  const endMs = Math.max(phases.at(-1)?.toMs ?? samples.at(-1).atMs, losses.at(-1)?.toMs ?? 0);
  const startMs = Math.min(samples[0].atMs, losses[0]?.fromMs ?? endMs, endMs - MIN_SPAN_MS);
  const plot = { left, right, x: linearScale(startMs, endMs, left, right) };

  svg.setAttribute("aria-label", `Timeline. Lock modes: ${phases.map((p) => p.label).join(", then ")}`);
  svg.replaceChildren(
    ...drawPhases(plot, phases),
    ...drawLostUpdates(plot, losses),
    ...drawBalances(plot, balances, phases),
    ...drawTimeAxis(plot, startMs, endMs, isStale),
  );
}
