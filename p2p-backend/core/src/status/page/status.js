// @ts-check
// Draws status.json. Names come from outside, so they enter the page only as text nodes and attributes.
"use strict";

/**
 * @typedef {{served: number, cache: number, peers: number, origin: number, sent: number, indexer: number, since: number}} Traffic
 * @typedef {{name: string, address: string, zone: string, state: string, traffic: Traffic, stored: number, room: number}} Member
 * @typedef {{name: string | null, size: number, held: [number, number][]}} Item
 * @typedef {{node: number, name: string | null, size: number, held: number, is_prefetch: boolean, reads_origin: boolean}} Transfer
 * @typedef {{time: number, nodes: Member[], unasked: number, traffic: Traffic, saved: number, items: Item[], more_items: number,
 *   transfers: Transfer[], problems: {node: number, text: string}[]}} Cluster
 * @typedef {Node | string} Child
 */

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 15000;
const MAX_PROBLEMS = 6;
/** @type {Cluster | undefined} */
let earlier;
/** @type {Cluster | undefined} */
let latest;

/** @type {(tag: string, kind: string, ...children: Child[]) => HTMLElement} */
function make(tag, kind, ...children) {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.append(...children);
  return element;
}

/** Leaves an unchanged part alone, so that a selection or a tooltip stays. @type {(id: string, ...children: Child[]) => void} */
function show(id, ...children) {
  const old = /** @type {HTMLElement} */ (document.getElementById(id));
  const next = /** @type {HTMLElement} */ (old.cloneNode());
  next.append(...children);
  if (!next.isEqualNode(old)) old.replaceChildren(...next.childNodes);
}

/** @type {(bytes: number) => string} */
function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** @type {(number: number, noun: string) => string} */
const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
/** @type {(part: number, whole: number) => number} */
const percent = (part, whole) => Math.min(100, Math.floor((100 * part) / Math.max(whole, 1)));
/** @type {(name: string | null) => HTMLElement} */
const title = (name) => (name === null ? make("bdi", "faint", "private") : make("bdi", "", name));
/** @type {(text: string) => HTMLElement} */
const remark = (text) => make("p", "faint", text);

/** @type {(tag: string, kind: string, part: number) => HTMLElement} */
function gauge(tag, kind, part) {
  const element = make(tag, kind);
  element.style.setProperty("--part", `${part}%`);
  return element;
}

/** Each column has a heading and classes. @type {(columns: [string, string][], rows: Child[][]) => HTMLElement} */
function table(columns, rows) {
  const head = make("tr", "", ...columns.map(([heading, kind]) => make("th", kind, heading)));
  const body = rows.map((cells) => make("tr", "", ...cells.map((cell, at) => make("td", columns[at][1], cell))));
  return make("table", "", make("thead", "", head), make("tbody", "", ...body));
}

/** Bytes per second of some nodes. @type {(cluster: Cluster, nodes: Member[], of: (traffic: Traffic) => number) => string} */
function rate(cluster, nodes, of) {
  if (!earlier) return "–";
  const before = new Map(earlier.nodes.filter((node) => node.state === "ready").map((node) => [node.address, node.traffic]));
  const gained = nodes.map((node) => Math.max(0, of(node.traffic) - of(before.get(node.address) ?? node.traffic)));
  return `${size((1000 * gained.reduce((sum, bytes) => sum + bytes, 0)) / Math.max(1, cluster.time - earlier.time))}/s`;
}

/** @type {(cluster: Cluster) => void} */
function drawHealth({ nodes, problems, unasked }) {
  const up = nodes.filter((node) => node.state === "ready").length;
  const ready = up === nodes.length ? count(up, "node") : `${up} of ${nodes.length} nodes up`;
  const verdict = problems.length ? count(problems.length, "problem") : "Healthy";
  show("health", make("span", problems.length ? "bad" : "good", `${verdict} · ${ready}${unasked ? `, ${unasked} more not asked` : ""}`));
  show("seen", "as seen by ", title(nodes[0].name));
  /** @type {Map<string, string[]>} */
  const byText = new Map();
  for (const { node, text } of problems) byText.set(text, [...(byText.get(text) ?? []), nodes[node].name]);
  const lines = [...byText].slice(0, MAX_PROBLEMS).map(([text, names]) => {
    const more = names.length > 3 ? ` and ${names.length - 3} more` : "";
    return make("li", "", make("b", "", title(names.slice(0, 3).join(", ")), more), ": ", title(text));
  });
  if (byText.size > MAX_PROBLEMS) lines.push(make("li", "", `${byText.size - MAX_PROBLEMS} more: see nydusctl top`));
  show("problems", ...lines);
}

/** @type {(cluster: Cluster) => void} */
function drawTotals(cluster) {
  /** @type {(label: string, value: string, detail: string) => HTMLElement} */
  const tile = (label, value, detail) => make("div", "", make("dt", "", label), make("dd", "", value), make("dd", "faint", detail));
  /** @type {[string, (traffic: Traffic) => number][]} */
  const counters = [
    ["Received", (it) => it.peers + it.origin],
    ["From peers", (it) => it.peers],
    ["From origin", (it) => it.origin],
    ["Served", (it) => it.served],
  ];
  const tiles = counters.map(([label, of]) => tile(label, size(of(cluster.traffic)), rate(cluster, cluster.nodes, of)));
  const { served, origin, indexer, since } = cluster.traffic;
  const period = `since ${new Date(since * 1000).toISOString().slice(0, 16).replace("T", " ")} UTC`;
  if (indexer) tiles.push(tile("Read by the indexer", size(indexer), "counts against the saving"));
  if (served < origin + indexer) tiles.push(tile("Fetched ahead", size(origin + indexer - served), `nothing saved ${period}`));
  else tiles.push(tile("Saved", size(cluster.saved), `${percent(cluster.saved, served)} % of served, ${period}`));
  show("totals", ...tiles);
}

/** @type {(cluster: Cluster) => void} */
function drawTransfers({ nodes, transfers }) {
  const rows = transfers.map((it) => [
    title(nodes[it.node].name),
    title(it.name),
    it.size ? make("span", "", gauge("span", "bar", percent(it.held, it.size)), `${percent(it.held, it.size)} %`) : "",
    it.reads_origin ? "origin" : "peers",
    it.is_prefetch ? "prefetch" : "demand",
  ]);
  show("transfers", rows.length ? table([["Node", ""], ["Name", "name"], ["Held", ""], ["From", "wide"], ["Priority", "wide"]], rows) : remark("None is running."));
}

/** @type {(cluster: Cluster) => void} */
function drawItems({ nodes, items, more_items }) {
  const rows = items.map((item) => {
    const held = new Map(item.held);
    const cells = nodes.map((node, at) => {
      const bytes = held.get(at) ?? 0;
      const cell = gauge("i", node.state, bytes ? Math.max(10, percent(bytes, item.size)) : 0);
      cell.title = `${node.name}: ${node.state === "ready" ? `${size(bytes)}, ${percent(bytes, item.size)} %` : node.state}`;
      return cell;
    });
    const whole = item.held.filter(([, bytes]) => bytes >= item.size).length;
    return [title(item.name), size(item.size), `${whole}`, `${item.held.length - whole}`, make("div", nodes.length > 32 ? "cells many" : "cells", ...cells)];
  });
  const columns = /** @type {[string, string][]} */ ([["Name", "name"], ["Size", "number"], ["Whole", "number wide"], ["In part", "number wide"], ["By node", ""]]);
  const parts = [rows.length ? table(columns, rows) : remark("Nothing is cached yet. Pull an image, or run nydusctl preheat.")];
  if (more_items) parts.push(remark(`${more_items} smaller ones are not shown.`));
  if (items.some((item) => item.name === null)) parts.push(remark("Private names are hidden. The key show_private_names shows them, and so does nydusctl top."));
  show("items", ...parts);
}

/** @type {(cluster: Cluster) => void} */
function drawNodes(cluster) {
  const rows = cluster.nodes.map((node) => {
    const { peers, origin, sent } = node.traffic;
    const cache = make("span", "", gauge("span", "bar", percent(node.stored, node.room)), size(node.stored), make("span", "faint wide", ` of ${size(node.room)}`));
    const figures = [cache, rate(cluster, [node], (it) => it.peers + it.origin), size(peers), size(origin), size(sent)];
    const state = make("span", node.state, node.state);
    return [title(node.name), state, title(node.zone), ...figures.map((figure) => (node.state === "ready" || node.room ? figure : ""))];
  });
  /** @type {[string, string][]} */
  const columns = [["Node", "name"], ["State", ""], ["Zone", "wide"], ["Cache", ""]];
  for (const heading of ["Receiving", "From peers", "From origin", "To peers"]) columns.push([heading, "number wide"]);
  show("nodes", table(columns, rows));
}

/** @type {() => Promise<void>} */
async function refresh() {
  try {
    if (document.hidden && latest) return;
    const response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`status ${response.status}`);
    /** @type {Cluster} */
    const cluster = await response.json();
    if (cluster.time !== latest?.time) [earlier, latest] = [latest, cluster];
    for (const draw of [drawHealth, drawTotals, drawTransfers, drawItems, drawNodes]) draw(cluster);
    document.body.className = "";
  } catch (error) {
    show("health", make("span", "bad", `This node does not answer (${error instanceof Error ? error.message : error}); trying again`));
    document.body.className = "stale";
  } finally {
    setTimeout(refresh, INTERVAL_MS);
  }
}

refresh();
