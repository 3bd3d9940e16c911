// Polls /overview once a second and renders the response. The data is untrusted, so it is inserted only as
// text, never as markup.

const POLL_INTERVAL_MS = 1000;
const FETCH_TIMEOUT_MS = 10000;
// The number of samples that a chart shows.
const POINTS_MAX = 120;
const SLOTS = 16384;
// No node is drawn in red or green, because those colors indicate unhealthy and healthy states.
const NODE_COLORS = ["#2f6fd0", "#6fcfe8", "#b58be8", "#c9a66b", "#1c8a99", "#e89ac7", "#6b4bb8", "#8496ad"];
const STATE_CLASSES = {
  ok: "good", active: "good", down: "bad", failed: "bad", full: "bad", unavailable: "bad", unknown: "bad",
};

const $ = (selector) => document.querySelector(selector);
const stateClass = (state) => STATE_CLASSES[state] ?? "warning";
// `node.load` (the node's resource usage) is null if the node has not responded.
const nodeColor = (node, index) => (node.load ? NODE_COLORS[index % NODE_COLORS.length] : "var(--line)");

function element(name, properties, ...children) {
  const newElement = Object.assign(document.createElement(name), properties);
  newElement.append(...children);
  return newElement;
}

/**
 * Returns a function that formats a number with a unit. `units` maps the name of each unit to its size, and
 * the function uses the largest unit whose size does not exceed the number.
 */
const unitFormatter = (units) => (value) => {
  if (value == null) return "";
  const [unit, size] = Object.entries(units).findLast(([, size]) => size === 1 || value >= size);
  return (value / size).toLocaleString("en", { maximumFractionDigits: value / size < 10 ? 1 : 0 }) + unit;
};
const formatCount = unitFormatter({ "": 1 });
const formatPercent = unitFormatter({ " %": 1 });
const formatMicros = unitFormatter({ " µs": 1, " ms": 1e3, " s": 1e6 });
const formatSeconds = unitFormatter({ " s": 1, " min": 60, " h": 3600, " d": 86400 });
const formatBytes = unitFormatter({
  " B": 1, " KiB": 2 ** 10, " MiB": 2 ** 20, " GiB": 2 ** 30, " TiB": 2 ** 40,
});
const codeElement = (text) => element("code", {}, text);

/** Renders one row per item. `toCells` maps an item to its cell contents, keyed by column heading. */
function showTable(selector, items, toCells) {
  const rows = items.map(toCells);
  if (!rows.length) return $(selector).replaceChildren(element("caption", {}, element("small", {}, "none")));
  const cell = ([label, content]) => {
    const td = element("td", {}, content);
    td.dataset.label = label;
    return td;
  };
  $(selector).replaceChildren(
    element("thead", {}, element("tr", {}, ...Object.keys(rows[0]).map((label) => element("th", {}, label)))),
    element("tbody", {}, ...rows.map((row) => element("tr", {}, ...Object.entries(row).map(cell)))),
  );
}

function showChart(selector, values, format) {
  const peak = Math.max(...values);
  const step = (POINTS_MAX - 1) / Math.max(values.length - 1, 1);
  const points = values.map((value, index) => `${index * step},${100 - (100 * value) / (peak || 1)}`);
  $(`${selector} path`).setAttribute("d", `M${points.join(" ")}`);
  $(`${selector} .figure`).textContent = format(values.at(-1)) || "–";
  $(`${selector} small`).textContent = `peak ${format(peak)}`;
}

function showRing({ ring, nodes, replicas }) {
  const slotPoint = (slot) =>
    [Math.sin, (angle) => -Math.cos(angle)].map((axis) => 42 * axis((2 * Math.PI * slot) / SLOTS));
  // Draws each range of slots as two arcs, because a single SVG arc cannot form a full circle.
  const arc = ([first, last]) =>
    `M${slotPoint(first)} A42,42 0 0 1 ${slotPoint((first + last + 1) / 2)} ` +
    `A42,42 0 0 1 ${slotPoint(last + 1)}`;
  const paths = nodes.map((node, index) => {
    const path = document.createElementNS($("#ring").namespaceURI, "path");
    path.setAttribute("d", ring.filter(([, , primary]) => primary === index).map(arc).join(" "));
    path.style.stroke = nodeColor(node, index);
    return path;
  });
  $("#ring").replaceChildren(...paths);
  $("#nodes-up").textContent = `${nodes.filter((node) => node.load).length} of ${nodes.length} up`;
  $("#replicas").textContent = `replicas per key: ${replicas}`;
}

function showKeyspace({ keys, nodes }) {
  const sum = (counter) => nodes.reduce((total, node) => total + (node.load?.[counter] ?? 0), 0);
  const lookups = sum("keyspace_hits") + sum("keyspace_misses");
  $("#keys").textContent = formatCount(keys) || "–";
  $("#hit-rate").textContent = lookups ? formatPercent((100 * sum("keyspace_hits")) / lookups) : "–";
  $("#evictions").textContent = formatCount(sum("evicted_keys"));
}

function nodeCells(node, index) {
  const { load, traffic, streamed_percent: streamedPercent } = node;
  const dot = element("span", { className: "dot" });
  dot.style.background = nodeColor(node, index);
  const name = node.rack ? `${node.address} (${node.rack})` : node.address;
  const progress =
    streamedPercent == null
      ? []
      : [` ${formatPercent(streamedPercent)}`, element("progress", { max: 100, value: streamedPercent })];
  return {
    node: element("span", { title: `${node.id}, version ${node.version}` }, dot, name),
    state: element("strong", { className: stateClass(node.state) }, node.state, ...progress),
    datacenter: [
      node.datacenter,
      ...(load?.datacenter_lags ?? []).map(([other, lag]) => `lag to ${other} ${lag.toFixed(2)} s`),
    ].join(", "),
    owns: formatPercent(node.ownership_percent),
    "calls/s": formatCount(load && traffic.per_second),
    p99: formatMicros(traffic.p99_us),
    clients: formatCount(load?.clients),
    CPU: formatPercent(load?.cpu_percent),
    memory: formatBytes(load?.memory_bytes),
    data: formatBytes(load?.data_bytes),
    "disk free": formatBytes(load?.disk_free_bytes),
    hints: formatCount(load?.hints),
    "repair age": formatSeconds(load?.repair_age_seconds),
    uptime: formatSeconds(load?.uptime_seconds),
  };
}

function showState(state, reason) {
  Object.assign($("#state"), { textContent: state, className: stateClass(state) });
  $("#reason").textContent = reason;
  $("main").classList.toggle("stale", state === "unknown");
  document.title = `${$("#cluster").textContent}: ${state}`;
}

let trafficHistory = [];

function showOverview(overview) {
  $("main").hidden = false;
  $("#cluster").textContent = overview.cluster;
  showState(overview.state, overview.reason);
  const notes = overview.warnings.concat(overview.transition ? `Ring transition: ${overview.transition}` : []);
  $("#notes").replaceChildren(...notes.map((note) => element("li", {}, note)));
  showRing(overview);
  showKeyspace(overview);
  trafficHistory = [...trafficHistory, overview.traffic].slice(-POINTS_MAX);
  showChart("#throughput", trafficHistory.map((traffic) => traffic.per_second), formatCount);
  showChart("#latency", trafficHistory.map((traffic) => traffic.p99_us), formatMicros);
  showTable("#nodes", overview.nodes, nodeCells);
  showTable("#commands", overview.commands, ([name, traffic]) => ({
    command: codeElement(name),
    "calls/s": formatCount(traffic.per_second),
    "errors/s": formatCount(traffic.errors_per_second),
    p50: formatMicros(traffic.p50_us),
    p99: formatMicros(traffic.p99_us),
  }));
  showTable("#hot", overview.hot_keys, (hotKey) => ({
    key: codeElement(hotKey.key),
    db: hotKey.db,
    "reads/s": formatCount(hotKey.reads_per_second),
    "writes/s": formatCount(hotKey.writes_per_second),
  }));
  showTable("#slow", overview.slow_commands, (entry) => ({
    command: codeElement(entry.command),
    duration: formatMicros(entry.duration_us),
    age: formatSeconds(entry.age_seconds),
    node: entry.node,
    client: entry.client,
  }));
}

/**
 * Fetches and renders the overview, and returns whether to keep polling. Polling stops if access is denied,
 * because the browser would otherwise prompt for a password every second.
 */
async function refresh() {
  try {
    // The first request has no timeout, because the user may be typing a password.
    const signal = trafficHistory.length ? AbortSignal.timeout(FETCH_TIMEOUT_MS) : null;
    // Drop any credentials from the page's URL, because `fetch` rejects a URL that contains them.
    const response = await fetch(new URL("overview", location.origin + location.pathname), { signal });
    const body = await response.json();
    if (response.ok) showOverview(body);
    else showState("unknown", body.detail);
    return ![401, 403].includes(response.status);
  } catch (error) {
    showState("unknown", `this node does not respond; any other node serves the same page (${error.message})`);
    return true;
  }
}

while (document.hidden || $("#pause").checked || (await refresh())) {
  await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
}
