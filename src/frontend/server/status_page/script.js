// Polls page/cluster.json and draws it. Text from the cluster only ever becomes text nodes.

const POLL_MS = 2000;
const TIMEOUT_MS = 8000;
const HISTORY_POINTS = 90;
const MAX_LISTED = 6;
const OLD_STEP_MS = 180000;
const NONE = "–";
const STATE_CLASSES = { up: "good", suspected: "warn", unreachable: "warn", down: "bad" };
const LATENCIES = { "Read p99": ["read"], "Write p99": ["write", "update"], "Script and EXEC p99": ["transaction"] };

const histories = new Map();
let previousNodes = new Map();
let pointedNode;

const byId = (id) => document.getElementById(id);
const sum = (items, read) => items.reduce((total, item) => total + read(item), 0);
const isUp = (node) => node.state === "up";
const compare = new Intl.Collator("en", { numeric: true }).compare;

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS(byId("ring").namespaceURI, tag), attributes, children);

// Leaves unchanged content alone, so that a selection survives a refresh.
function show(id, ...children) {
  const shown = byId(id);
  const next = fill(shown.cloneNode(), {}, children);
  if (!next.isEqualNode(shown)) shown.replaceChildren(...next.childNodes);
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

function formatNumber(value) {
  return value?.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 }) ?? NONE;
}

function formatBytes(bytes) {
  if (bytes === undefined) return NONE;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${formatNumber(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function formatLatency(ns) {
  if (ns === undefined) return NONE;
  if (ns < 1e6) return `${formatNumber(ns / 1e3)} µs`;
  return ns < 1e9 ? `${formatNumber(ns / 1e6)} ms` : `${formatNumber(ns / 1e9)} s`;
}

function formatAge(ms) {
  const [length, unit] = [[864e5, "days"], [36e5, "h"], [6e4, "min"]].find(([limit]) => ms >= 2 * limit) ?? [1e3, "s"];
  return `${Math.floor(ms / length)} ${unit} ago`;
}

function shorten(texts) {
  return texts.length > MAX_LISTED ? [...texts.slice(0, MAX_LISTED), `and ${texts.length - MAX_LISTED} more`] : texts;
}

// Spreads hues by the golden ratio, and leaves red to nodes that are not up.
function colour(node) {
  if (!isUp(node)) return "var(--bad)";
  return `hsl(${45 + (((node.number * 0.618 + 0.06) % 1) * 245)} 55% ${[50, 56, 66][node.number % 3]}%)`;
}

// Returns a node's rates since the last poll, or nothing if it was silent or has restarted.
function ratesOf(node) {
  const previous = previousNodes.get(node.number);
  const now = node.summary;
  const before = previous?.summary;
  if (!now || !before || now.uptime_ms < before.uptime_ms || now.commands < before.commands) return undefined;
  if (now.uptime_ms === before.uptime_ms) return previous.rates;
  const rate = (read) => (Math.max(0, read(now) - read(before)) * 1000) / (now.uptime_ms - before.uptime_ms);
  return {
    commands: rate((summary) => summary.commands),
    errors: rate((summary) => summary.errors),
    repaired: rate((summary) => summary.repaired_records),
    waits: Object.fromEntries(
      Object.entries(now.waits).map(([family, counts]) => [family, counts.map((_, bucket) => rate((summary) => summary.waits[family][bucket]))]),
    ),
  };
}

// Interpolates within the bucket, as Prometheus does.
function p99(nodes, families, bounds) {
  const histograms = nodes.filter((node) => node.rates).flatMap((node) => families.map((family) => node.rates.waits[family]));
  let left = 0.99 * sum(histograms.flat(), (count) => count);
  if (left === 0) return undefined;
  for (const [bucket, upper] of bounds.entries()) {
    const count = sum(histograms, (counts) => counts[bucket]);
    const lower = bounds[bucket - 1] ?? 0;
    if (left <= count) return lower + ((upper - lower) * left) / count;
    left -= count;
  }
  return bounds.at(-1);
}

function showVerdict(text, kind) {
  show("verdict", text);
  byId("verdict").className = kind;
  document.title = `${text} · Annulus`;
}

function concernCard(reports) {
  const [{ text, remedy, is_critical: isCritical }] = reports;
  const reporters = reports.flatMap((report) => report.reporter ?? []);
  return html(
    "div",
    { class: `concern ${isCritical ? "bad" : "warn"}` },
    html("strong", {}, text),
    reporters.length ? html("p", {}, `Reported by ${shorten(reporters).join(", ")}`) : "",
    html("p", { class: "remedy" }, "Remedy: ", ...remedy.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part))),
  );
}

function showConcerns(cluster) {
  const reported = cluster.nodes.flatMap((node) => node.summary?.concerns.map((concern) => ({ ...concern, reporter: node.name })) ?? []);
  const concerns = [...cluster.concerns, ...reported].sort((a, b) => b.is_critical - a.is_critical);
  const upgrade = cluster.upgrade.map((line) => html("div", { class: "concern" }, `Upgrade: ${line}`));
  show("concerns", ...[...groupBy(concerns, (concern) => concern.text).values()].map(concernCard), ...upgrade);
  if (concerns[0]?.is_critical) showVerdict("Commands are failing", "bad");
  else if (concerns.length) showVerdict("Needs attention", "warn");
  else if (cluster.nodes.some((node) => !node.summary)) showVerdict("Partial view", "warn");
  else showVerdict("Healthy", "good");
}

function figure(label, value, format, kind = "") {
  const history = [...(histories.get(label) ?? []), value].slice(-HISTORY_POINTS);
  histories.set(label, history);
  const highest = Math.max(1, ...history.map((point) => point ?? 0));
  const points = history.flatMap((point, index) => (point === undefined ? [] : `${index},${1 - point / highest}`));
  const frame = { viewBox: `0 0 ${Math.max(1, history.length - 1)} 1`, preserveAspectRatio: "none", "aria-hidden": true };
  const chart = svg("svg", frame, svg("polyline", { points: points.join(" ") }));
  return html("section", {}, html("h2", {}, label), html("strong", { class: kind }, format(value)), chart);
}

function showFigures({ nodes, bounds_ns: bounds, step_age_ms: stepAge }) {
  const measured = nodes.filter((node) => node.rates);
  const total = (name) => (measured.length ? sum(measured, (node) => node.rates[name]) : undefined);
  show(
    "figures",
    figure("Commands/s", total("commands"), formatNumber),
    figure("Errors/s", total("errors"), formatNumber, total("errors") ? "bad" : ""),
    ...Object.entries(LATENCIES).map(([label, families]) => figure(label, p99(nodes, families, bounds), formatLatency)),
    typeof stepAge !== "number" ? "" : figure("Last backup step", stepAge, formatAge, stepAge > OLD_STEP_MS ? "bad" : ""),
  );
}

// Returns the ranges of consecutive equal values.
function runsOf(values) {
  const runs = [];
  values.forEach((value, index) => {
    if (index === 0 || value !== values[index - 1]) runs.push({ value, from: index / values.length });
    runs.at(-1).to = (index + 1) / values.length;
  });
  return runs;
}

// Each run is drawn in two halves, because one SVG arc cannot be a full circle.
function ringPath(runs, radius) {
  const point = (turn) => `${(radius * Math.sin(turn * 2 * Math.PI)).toFixed(2)} ${(-radius * Math.cos(turn * 2 * Math.PI)).toFixed(2)}`;
  const curve = (turn) => `A${radius} ${radius} 0 0 1 ${point(turn)}`;
  return runs.map(({ from, to }) => `M${point(from)}${curve((from + to) / 2)}${curve(to)}`).join("");
}

function showRing({ nodes, partitions, without_quorum: withoutQuorum }) {
  const bands = Math.max(...partitions.map((partition) => partition.replicas.length));
  const width = Math.min(30, 66 / bands);
  const paths = [];
  for (let band = 0; band < bands; band++) {
    const runs = groupBy(runsOf(partitions.map((partition) => partition.replicas[band])), (run) => run.value);
    for (const node of nodes.filter(({ number }) => runs.has(number))) {
      const d = ringPath(runs.get(node.number), 150 - (band + 0.5) * width);
      paths.push(svg("path", { d, stroke: colour(node), "stroke-width": width * 0.88, "data-node": node.number }, svg("title", {}, node.name)));
    }
  }
  const moving = runsOf(partitions.map((partition) => partition.is_moving)).filter((run) => run.value);
  show(
    "ring",
    ...paths,
    svg("path", { d: ringPath(moving, 156), stroke: "var(--text)", "stroke-width": 6 }),
    svg("text", { class: "count", y: -12 }, `${nodes.filter(isUp).length} of ${nodes.length}`),
    svg("text", { y: 6 }, "nodes up"),
    svg("text", { y: 28 }, `${formatNumber(partitions.length)} partitions`),
    svg("text", { y: 44 }, withoutQuorum ? `${formatNumber(withoutQuorum)} without quorum` : "all with quorum"),
  );
  highlight();
}

function highlight() {
  for (const path of byId("ring").querySelectorAll("[data-node]")) {
    path.classList.toggle("dimmed", pointedNode !== undefined && path.dataset.node !== pointedNode);
  }
}

function nodeRow(node, { partitions, bounds_ns: bounds }) {
  const swatch = html("span", { class: "swatch" });
  swatch.style.background = colour(node);
  const held = partitions.filter((partition) => partition.replicas.includes(node.number)).length;
  const cell = (text, kind = "") => html("td", { class: kind }, text);
  return html(
    "tr",
    { "data-node": node.number },
    html("td", { title: node.clients }, swatch, html("bdi", {}, node.name)),
    cell(html("span", { class: `state ${STATE_CLASSES[node.state]}` }, node.state, node.is_leaving ? ", leaving" : "")),
    cell(`${formatNumber((100 * held) / partitions.length)} %`),
    cell(formatNumber(node.rates?.commands)),
    cell(formatNumber(node.rates?.errors), node.rates?.errors ? "bad" : ""),
    cell(formatLatency(p99([node], Object.values(LATENCIES).flat(), bounds))),
    cell(formatNumber(node.summary?.connections)),
    cell(formatNumber(node.hints), node.hints ? "warn" : ""),
    cell(formatBytes(node.summary?.disk_free_bytes)),
  );
}

function showNodes(cluster) {
  const rows = [...groupBy(cluster.nodes, (node) => `${node.dc} / ${node.zone}`)].flatMap(([zone, nodes]) => {
    const count = html("span", { class: "muted" }, ` · ${nodes.filter(isUp).length} of ${nodes.length} up`);
    return [html("tr", {}, html("th", { colspan: 9 }, html("bdi", {}, zone), count)), ...nodes.map((node) => nodeRow(node, cluster))];
  });
  show("nodes", ...rows);
  const missing = cluster.nodes.filter((node) => !node.summary).map((node) => node.name);
  show("missing", missing.length ? `No figures or concerns from ${shorten(missing).join(", ")}.` : "");
}

function showProgress({ nodes, partitions, progress, to_move: toMove, to_move_bytes: bytes }) {
  const line = (text) => html("p", {}, text);
  const bar = html("progress", { max: partitions.length, value: partitions.length - toMove, "aria-label": "Partitions in place" });
  const left = toMove ? [bar, line(`${formatNumber(toMove)} partitions to move, about ${formatBytes(bytes)}`)] : [line("All partitions are in place.")];
  show("rebalancing", ...left, ...progress.map((text) => html("p", { class: "muted" }, text)));
  const repair = [
    [sum(nodes, (node) => node.hints), "hints to deliver"],
    [sum(nodes, (node) => node.summary?.pending_comparisons ?? 0), "partition comparisons pending"],
    [sum(nodes, (node) => node.rates?.repaired ?? 0), "records repaired per second"],
  ].flatMap(([count, what]) => (count ? `${formatNumber(count)} ${what}` : []));
  show("repair", ...(repair.length ? repair : ["Nothing is pending."]).map(line));
}

function showCluster(cluster) {
  cluster.nodes.sort((a, b) => compare(a.dc, b.dc) || compare(a.zone, b.zone) || compare(a.name, b.name));
  for (const node of cluster.nodes) node.rates = ratesOf(node);
  previousNodes = new Map(cluster.nodes.map((node) => [node.number, node]));
  show("source", `as seen by ${cluster.name} at ${new Date().toLocaleTimeString("en-GB")} · epoch ${cluster.epoch} · version ${cluster.version}`);
  for (const part of [showConcerns, showFigures, showRing, showNodes, showProgress]) part(cluster);
}

async function refresh() {
  const main = document.querySelector("main");
  let failure;
  try {
    const response = await fetch("page/cluster.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(await response.text());
    showCluster(await response.json());
    main.hidden = false;
  } catch (error) {
    failure = error;
    showVerdict("No current data", "bad");
    show("failure", `This node gives no status (${error.message}). Retrying; every other node serves this page too.`);
  }
  byId("failure").hidden = !failure;
  main.classList.toggle("stale", Boolean(failure));
}

// A hidden tab does not poll. Its title must not keep saying "Healthy", nor its next rates average over the pause.
function pause() {
  showVerdict("Paused", "muted");
  document.querySelector("main").classList.add("stale");
  previousNodes.clear();
  histories.clear();
}

async function poll() {
  if (document.hidden) pause();
  else await refresh();
  setTimeout(poll, POLL_MS);
}

document.addEventListener("pointerover", (event) => {
  pointedNode = event.target.closest("[data-node]")?.dataset.node;
  highlight();
});
poll();
