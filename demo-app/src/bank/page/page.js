// Fetches the overview of all replicas and the timeline from this replica every second, and
// displays them. Data is inserted as text, never as HTML.
import { drawTimeline, findPhases, number, withBackends } from "/timeline.js";

// The page is red only while updates are being lost, which means within this many seconds.
const RECENT_SECONDS = 5;

const $ = (id) => document.getElementById(id);

function element(name, text, className) {
  const e = document.createElement(name);
  if (text !== undefined && text !== null) e.textContent = text;
  if (className) e.className = className;
  return e;
}

// Builds a table row. Each cell is [content, CSS class], where the class "n" marks a number.
function row(cells, className) {
  const tr = element("tr", null, className);
  for (const [content, cellClass] of cells) {
    const td = element("td", null, cellClass);
    td.append(content instanceof Node ? content : String(content));
    tr.append(td);
  }
  return tr;
}

function tag(text, kind) {
  return element("span", text, `tag ${kind}`);
}

// Returns the number of updates that were lost in the last RECENT_SECONDS.
function countRecentlyLost(data, samples) {
  const since = data.nowMs - RECENT_SECONDS * 1000;
  const before = samples.findLast((sample) => sample.atMs <= since) ?? samples[0] ?? data;
  return Math.max(0, data.totals.lostUpdates - before.totals.lostUpdates);
}

function describeMode({ mode, locks }, labels) {
  return withBackends(labels[mode], locks?.backend ? [locks.backend] : []);
}

function showTotals(data, recentlyLost, labels) {
  $("balance").textContent = number.format(data.totals.balance);
  $("expected").textContent = number.format(data.totals.expected);
  $("lost").textContent = number.format(data.totals.lostUpdates);
  $("lost-recently").textContent = number.format(recentlyLost);
  $("recent-seconds").textContent = RECENT_SECONDS;
  $("lost-tile").className = `tile ${recentlyLost > 0 ? "bad" : "good"}`;
  $("count").textContent = number.format(data.replicas.length);
  const modes = new Set(data.replicas.map((r) => describeMode(r, labels)));
  $("modes").textContent = [...modes].join(", ") || "none running";
}

// Explains the colours of the timeline's bands, which can be too narrow for their labels.
function showLegend({ samples, labels }) {
  const tags = new Map();
  for (const { label, isLocked } of findPhases(samples, labels)) {
    tags.set(label, tag(label, isLocked ? "good" : "bad"));
  }
  $("legend").replaceChildren("Lock mode:", ...tags.values());
}

function showAccounts(accounts, isLosing) {
  $("no-accounts").hidden = accounts.length > 0;
  $("accounts").replaceChildren(...accounts.map((a) => {
    const off = a.balance - a.expected;
    const isWrong = isLosing && a.lostUpdates > 0;
    const lost = tag(number.format(a.lostUpdates), isWrong ? "bad" : "quiet");
    const sign = off > 0 ? "+" : "";
    return row([
      [a.userId], [number.format(a.balance), "n"], [number.format(a.expected), "n"],
      [off === 0 ? "–" : sign + number.format(off), "n wide-only"], [number.format(a.deductions), "n wide-only"], [lost, "n"],
    ], isWrong ? "wrong" : "");
  }));
}

function showReplicas(replicas, labels) {
  $("replicas").replaceChildren(...replicas.map((r) => {
    const counts = Object.entries(r.deductions);
    const done = r.deductions.applied ?? 0;
    const refused = counts.reduce((sum, [, n]) => sum + n, 0) - done;
    const sidecar = r.sidecar === null ? "–" : tag(r.sidecar, r.sidecar === "up" ? "good" : "bad");
    const name = element("span", r.name);
    name.title = `${r.url}, process ${r.pid}`;
    return row([
      [name], [tag(describeMode(r, labels), r.mode === "none" ? "bad" : "")], [tag(r.fencing ? "on" : "off", r.fencing ? "good" : "quiet")],
      [sidecar], [number.format(done), "n"], [number.format(refused), "n"],
    ]);
  }));
}

// The replicas report at different moments, so a key's former holder can still be in one report
// when the next is in another. The bank's locks are exclusive, and the highest token is the latest.
function showLocks(replicas) {
  const leases = new Map();
  let waiters = 0;
  for (const r of replicas) {
    for (const lease of r.locks?.leases ?? []) {
      const shown = leases.get(lease.key);
      if (!shown || lease.fencingToken > shown.fencingToken) leases.set(lease.key, lease);
    }
    waiters = Math.max(waiters, r.locks?.waiters ?? 0);
  }
  const sorted = [...leases.values()].sort((a, b) => String(a.key).localeCompare(String(b.key)));
  $("no-locks").hidden = sorted.length > 0;
  $("waiters").textContent = waiters > 0 ? `${number.format(waiters)} waiting` : "";
  $("locks").replaceChildren(...sorted.map((l) => {
    const ends = Number.isFinite(l.expiresInMs) ? `${(l.expiresInMs / 1000).toFixed(1)} s` : "–";
    return row([[l.key ?? "–"], [l.owner ?? "–"], [l.fencingToken ?? "–", "n"], [ends, "n"]]);
  }));
}

function showConnection(text, kind) {
  if ($("link").textContent !== text) $("link").textContent = text;
  $("link").className = `pill ${kind}`;
}

async function fetchJson(path) {
  const response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(5000) });
  if (!response.ok) throw new Error(String(response.status));
  return response.json();
}

async function refresh() {
  try {
    const [data, timeline] = await Promise.all(["/api/overview", "/api/timeline"].map(fetchJson));
    const recentlyLost = countRecentlyLost(data, timeline.samples);

    showTotals(data, recentlyLost, timeline.labels);
    drawTimeline($("timeline"), timeline);
    window.onresize = () => drawTimeline($("timeline"), timeline);
    showLegend(timeline);
    showAccounts(data.accounts, recentlyLost > 0);
    showReplicas(data.replicas, timeline.labels);
    showLocks(data.replicas);
    $("replica").textContent = data.replica;
    document.body.dataset.ready = "true";
    showConnection("live", "good");
  } catch {
    showConnection("no response, retrying", "bad");
  }
  setTimeout(refresh, document.hidden ? 5000 : 1000);
}
refresh();
