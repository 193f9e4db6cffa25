// Fetches the overview of all replicas from this replica every second, and displays it.
// Data is inserted as text, never as HTML.
import { clockTime, drawTimeline, number, phaseClasses, phaseElement, sinceLargeDeposit } from "/timeline.js";

const $ = (id) => document.getElementById(id);

// What the bank's problem codes mean. Any other code is shown as it is.
const REFUSAL_REASONS = {
  contended: "too many concurrent updates",
  failed: "internal error",
  insufficient: "balance too low",
  lock_failed: "lock request rejected",
  lock_held: "timed out waiting for the lock",
  lock_lost: "lock lost before the write",
  lock_unavailable: "locks unavailable",
  overflow: "amount too large",
  reopened: "account was reset",
  stale: "outdated token",
  status: "order not pending",
  store_busy: "database busy",
  store_unavailable: "database unreachable",
  unconfirmed: "write not confirmed, possibly done",
};

// The latest response, and whether a request has failed since.
let latest = null;
let isStale = false;

function element(name, className, ...children) {
  const e = document.createElement(name);
  if (className) e.className = className;
  e.append(...children);
  return e;
}

// Marks an element as the same one in every refresh, wherever it moves. See `update`.
function keyed(key, e) {
  e.dataset.key = key;
  return e;
}

// Builds a table row with the cells `texts`, followed by the right-aligned cells `figures`.
function row(key, texts, figures) {
  const cells = (contents, className) => contents.map((content) => element("td", className, content));
  return keyed(key, element("tr", "", ...cells(texts, ""), ...cells(figures, "n")));
}

function tag(text, kind) {
  return element("span", `tag ${kind}`, text);
}

function count(n, noun) {
  return `${number.format(n)} ${noun}${n === 1 ? "" : "s"}`;
}

// Gives `parent` the content `children`. Existing nodes are reused, because the browser drops a
// selection whose nodes are replaced.
function update(parent, ...children) {
  const unused = new Set(parent.childNodes);
  const nodes = children.map((child) => {
    const wanted = child instanceof Node ? child : new Text(child);
    const isSame = (node) => node.nodeName === wanted.nodeName && node.dataset?.key === wanted.dataset?.key;
    const node = [...unused].find(isSame);
    if (!node) return wanted;

    unused.delete(node);
    if (node instanceof Text) {
      if (node.data !== wanted.data) node.data = wanted.data;
    } else {
      if (node.className !== wanted.className) node.className = wanted.className;
      if (node.title !== wanted.title) node.title = wanted.title;
      update(node, ...wanted.childNodes);
    }
    return node;
  });

  for (const node of unused) node.remove();
  for (const [index, node] of nodes.entries()) {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  }
}

// Shows a paragraph with `text`, or hides it if there is none.
function showNote(id, text) {
  $(id).hidden = !text;
  update($(id), text || "");
}

function tile(label, kind, figure, hint) {
  const parts = [element("span", "label", label), element("strong", "", figure), element("span", "hint", hint)];
  return keyed(label, element("div", `tile ${kind}`, ...parts));
}

function resultTile({ label, deductions, lostUpdates, lostAmount }) {
  const title = `${label}: money lost`;
  const hasLoss = lostUpdates !== 0 || lostAmount !== 0;
  if (!hasLoss && deductions === 0) return tile(title, "", "–", "no deductions yet");

  const hint = count(lostUpdates, "lost update") + (deductions > 0 ? ` in ${count(deductions, "deduction")}` : "");
  return tile(title, hasLoss ? "bad" : "good", number.format(lostAmount), hint);
}

function showResults({ results, totals, replicas, phaseSeconds }) {
  const modes = new Set(replicas.map((r) => r.label));
  const forgiven = results.reduce((sum, { lostAmount }) => sum + lostAmount, totals.expected - totals.balance);
  const resets = forgiven === 0 ? "" : `; another ${number.format(forgiven)} lost before resets`;
  update(
    $("tiles"),
    ...results.map(resultTile),
    tile("Balance", "", number.format(totals.balance), `expected: ${number.format(totals.expected)}${resets}`),
    tile(isStale ? "Last seen" : "Running now", "", count(replicas.length, "replica"), [...modes].join(", ")),
  );
  showNote("switching", phaseSeconds && `This demo switches between no lock and Pawl by itself, about every ${phaseSeconds} s.`);
}

// Explains the timeline's bands, which can be too narrow for their labels.
function showLegend({ timeline, replicas }) {
  const classes = [...phaseClasses(timeline.phases)];
  update($("legend"), "Lock mode:", ...classes.map(([label, names]) => keyed(label, phaseElement(`tag ${names}`, label))));

  const labels = [...timeline.phases, ...replicas].map(({ label }) => label).join();
  const backend = "The name after “Pawl on” is the backend, where Pawl keeps its locks.";
  const memory = labels.includes("Pawl on memory") ? " With “memory”, that is the memory of one Pawl sidecar instead of a server such as Redis." : "";
  showNote("backend-note", labels.includes("Pawl on ") && backend + memory);
}

// Says what the bars add up to, and what the timeline leaves out.
function showTimelineNotes({ samples, losses, earlierLostUpdates }) {
  const drawn = losses.reduce((sum, { lostUpdates }) => sum + lostUpdates, 0);
  const sum = drawn > 0 ? `The bars add up to ${count(drawn, "lost update")}. ` : "";
  const earlier = earlierLostUpdates > 0 ? `Not drawn: ${count(earlierLostUpdates, "lost update")} from before this chart.` : "";
  showNote("losses-note", sum + earlier);

  const balances = sinceLargeDeposit(samples);
  const dropped = samples.slice(0, -balances.length);
  if (dropped.every(({ totals }) => totals.expected === 0)) return showNote("balances-note", null);

  const jump = number.format(balances[0].totals.expected - dropped.at(-1).totals.expected);
  showNote(
    "balances-note",
    `At ${clockTime(balances[0].atMs)}, opening or resetting accounts raised the total by ${jump}. The earlier balances are not drawn, because the jump would flatten the lines.`,
  );
}

function accountRow(key, name, { balance, expected, lostAmount, deductions, lostUpdates }) {
  const format = (n) => (n === null ? "–" : number.format(n));
  const offBy = lostAmount === 0 ? "–" : (lostAmount > 0 ? "+" : "") + format(lostAmount);
  return row(key, [name], [format(balance), format(expected), offBy, format(deductions), format(lostUpdates)]);
}

function showAccounts({ accounts, accountSums }) {
  $("no-accounts").hidden = accounts.length > 0;
  update($("accounts"), ...accounts.map((a) => accountRow(a.userId, a.userId, { ...a, lostAmount: a.balance - a.expected })));
  update($("account-sums"), ...accountSums.map((sums) => accountRow(sums.label, sums.label, sums)));
}

function isNotGranting({ sidecar, lockObstacle }) {
  return !isStale && sidecar === "up" && Boolean(lockObstacle);
}

function sidecarTag(replica) {
  if (replica.sidecar === null) return "–";
  if (isStale) return tag("unknown", "quiet");
  if (isNotGranting(replica)) return tag("grants no locks", "bad");
  return tag(replica.sidecar, replica.sidecar === "up" ? "good" : "bad");
}

// Has a line for each reason why sidecars grant no locks.
function describeObstacles(replicas) {
  const groups = Map.groupBy(replicas.filter(isNotGranting), (r) => r.lockObstacle);
  return [...groups].map(([obstacle, group]) => {
    return `No locks are granted to ${group.map((r) => r.name).join(", ")}: ${obstacle}`;
  }).join("\n");
}

function showReplicas({ replicas }) {
  update($("replicas"), ...replicas.map((r) => {
    const { applied: done = 0, ...refusals } = r.deductions;
    const refused = Object.values(refusals).reduce((sum, n) => sum + n, 0);
    const reasons = Object.entries(refusals).map(([code, n]) => `${REFUSAL_REASONS[code] ?? code}: ${number.format(n)}`);
    const name = element("span", "", r.name);
    name.title = `${r.url}, process ${r.pid}`;

    const mode = tag(r.label, r.mode === "none" ? "bad" : "");
    const fence = r.fencing ? tag("on", "good") : tag("off", "quiet");
    const tableRow = row(r.name, [name, mode, fence, sidecarTag(r)], [done, refused].map(number.format));
    tableRow.append(element("td", "", reasons.join("\n")));
    return tableRow;
  }));
  showNote("obstacle-note", describeObstacles(replicas));
}

// Says what the table of locks does not show.
function describeLocks({ leases, unknownReplicas, isTruncated }) {
  if (isStale) return "It is unknown who holds a lock now.";

  const notes = [];
  if (unknownReplicas.length > 0) notes.push(`The locks of ${unknownReplicas.join(", ")} are unknown while the sidecar is down.`);
  if (isTruncated) notes.push("More locks are held than are listed here.");
  return notes.join(" ") || (leases.length === 0 && "No replica holds a Pawl lock right now.");
}

function showLocks({ locks }) {
  update($("waiters"), locks.waiters > 0 && !isStale ? `${number.format(locks.waiters)} waiting` : "");
  update($("locks"), ...locks.leases.map((l) => {
    const isKnown = Number.isFinite(l.expiresInMs) && !isStale;
    const ends = isKnown ? `${(l.expiresInMs / 1000).toFixed(1)} s` : "unknown";
    return row(l.key, [l.key ?? "–", l.owner ?? "–"], [l.fencingToken ?? "–", ends]);
  }));
  showNote("locks-note", describeLocks(locks));
}

// Runs `change`, and keeps the reader's selection and the tables' scroll positions.
function keepingPlace(change) {
  // A table that became narrower would be scrolled back.
  for (const table of document.querySelectorAll("table")) {
    table.style.minWidth = table.parentElement.scrollLeft > 0 ? `${table.offsetWidth}px` : "";
  }

  const selection = getSelection();
  const readEnds = () => [selection.anchorNode, selection.anchorOffset, selection.focusNode, selection.focusOffset];
  const ends = readEnds();
  change();

  // An end of the selection moves if its text changes, or if its row moves.
  const [anchor, anchorOffset, focus, focusOffset] = ends;
  const hasMoved = readEnds().some((value, index) => value !== ends[index]);
  if (hasMoved && anchor?.isConnected && focus?.isConnected) {
    const clamp = (node, offset) => Math.min(offset, node.length ?? node.childNodes.length);
    selection.setBaseAndExtent(anchor, clamp(anchor, anchorOffset), focus, clamp(focus, focusOffset));
  }
}

function show() {
  if (!latest) return;

  keepingPlace(() => {
    showResults(latest);
    showLegend(latest);
    showTimelineNotes(latest.timeline);
    showAccounts(latest);
    showReplicas(latest);
    showLocks(latest);
    update($("replica"), latest.replica);
  });
  drawTimeline($("timeline"), latest.timeline, isStale);
}

// `problem` says why the latest request has failed, or is null.
function showConnection(problem) {
  const age = latest ? `These figures are from ${clockTime(latest.nowMs)}. ` : "";
  showNote("notice", problem && `${problem} ${age}Retrying…`);
  document.body.classList.toggle("stale", isStale);
  update($("link"), isStale ? "not live" : "live");
  $("link").className = `pill ${isStale ? "bad" : "good"}`;
}

async function fetchJson(path, timeoutMs) {
  const response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(timeoutMs) });
  if (!response.ok) throw response;
  return response.json();
}

// Says why the request for the overview has failed.
async function describeFailure(failure) {
  if (failure instanceof Response) {
    const { code, detail } = await failure.json().catch(() => ({}));
    if (code === "store_unavailable") return "The bank cannot reach its database, so payments fail.";
    return `The bank responds with error ${failure.status}${detail ? `: ${detail}` : ""}.`;
  }

  // The liveness probe needs no database.
  const isAlive = failure.name === "TimeoutError" && await fetchJson("/livez", 1000).catch(() => false);
  return isAlive ? "The bank’s database does not respond." : "The bank does not respond.";
}

async function refresh() {
  let problem = null;
  try {
    latest = await fetchJson("/api/overview", 5000);
  } catch (failure) {
    problem = await describeFailure(failure);
  }
  setTimeout(refresh, document.hidden ? 5000 : 1000);

  isStale = problem !== null;
  show();
  showConnection(problem);
}

// The notice sticks to the top, and must not cover what a link or the keyboard scrolls to.
new ResizeObserver(() => {
  document.documentElement.style.scrollPaddingTop = `${$("notice").offsetHeight}px`;
}).observe($("notice"));

addEventListener("resize", show);
refresh();
