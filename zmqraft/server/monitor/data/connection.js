// Keeps the event stream open, and says so when it is not. The page never reloads itself: during an outage, a proxy
// would replace it with an error page, which does not retry.
"use strict";

// Updates arrive every second. After this long without one, the page no longer vouches for the cluster.
const STALE_S = 8;
// A connection that has been silent for this long is replaced. That can restart the probe, so it must outlast a slow one.
const SILENT_S = 20;
const RETRY_S = 2;
// The address of each member's dashboard is looked up this often. A failed lookup is repeated after RETRY_S, and then
// ever more rarely, because the member may have no dashboard.
const LOOKUP_S = 60;

// --- The other peers' dashboards ---

// {url, time, failureCount} by member id. They are looked up in advance, because an offline page can ask nobody.
const dashboards = new Map();
let isLookingUp = false;

const fetchDashboardUrl = async (member) => {
  const signal = AbortSignal.timeout(STALE_S * 1000);
  const response = await fetch(`peer?id=${encodeURIComponent(member.id)}`, { signal });
  const url = new URL((await response.json()).url);
  // A monitor that listens on all interfaces does not know its own address.
  if (["0.0.0.0", "[::]"].includes(url.hostname)) url.hostname = new URL(member.url).hostname;
  // On another host's loopback interface, the link would lead to the viewer's own machine.
  const isLoopback = (host) => /^(127\.|localhost$|\[::1\]$)/.test(host);
  if (isLoopback(url.hostname) && !isLoopback(new URL(member.url).hostname)) return null;
  return ["http:", "https:"].includes(url.protocol) ? url.href : null;
};

const lookupInterval = ({ failureCount }) => (
  failureCount ? Math.min(RETRY_S * 2 ** (failureCount - 1), LOOKUP_S) : LOOKUP_S
);

// One at a time, because a peer without a monitor does not respond, and a browser opens only six connections.
const lookUpDashboards = async ({ members, ownId }) => {
  if (isLookingUp || !members.length) return;
  isLookingUp = true;
  const others = members.filter(({ id, isReplica }) => id !== ownId && !isReplica);
  for (const id of dashboards.keys()) {
    if (!others.some((member) => member.id === id)) dashboards.delete(id);
  }
  for (const member of others.filter(({ status }) => status)) {
    const known = dashboards.get(member.id);
    if (known && now() - known.time < lookupInterval(known)) continue;
    const result = await fetchDashboardUrl(member).then(
      (url) => ({ url, failureCount: 0 }),
      () => ({ url: known?.url, failureCount: (known?.failureCount ?? 0) + 1 }),
    );
    dashboards.set(member.id, { ...result, time: now() });
  }
  isLookingUp = false;
};

const dashboardLinks = () => [...dashboards].filter(([, { url }]) => url).map(([id, { url }]) => {
  const link = make("a", "", url);
  link.href = url;
  return withKey(id, make("li", "", `${id}: `, link));
});

// --- The event stream ---

let events;
let connectedAt;
// When the latest event has arrived, or null before the first one.
let updatedAt = null;
// Why the page is offline, or null while it is not.
let outage = null;

const ago = (seconds) => {
  const units = [[86400, "day"], [3600, "hour"], [60, "minute"]];
  const [length, unit] = units.find(([each]) => seconds >= 2 * each) ?? [1, "second"];
  return new Intl.RelativeTimeFormat("en").format(-Math.max(1, Math.floor(seconds / length)), unit);
};

const showOffline = (title) => {
  outage = title;
  const links = dashboardLinks();
  const age = isKnown(updatedAt) ? `The figures below are from ${ago(now() - updatedAt)}. ` : "";
  const summary = links.length ? "Meanwhile, use another peer's dashboard:" : "Meanwhile, run zmqraft status.";
  announce({ title, remedy: `${age}Reconnecting.`, summary, links, health: "Offline", tone: "bad" });
  document.querySelector("main").className = "stale";
  drawCharts();
};

const onEvent = (message) => {
  const event = JSON.parse(message.data);
  const elapsed = now() - updatedAt;
  const isContinuous = !outage && elapsed >= 0 && elapsed < STALE_S;
  updatedAt = now();
  outage = null;
  document.querySelector("main").className = "";
  show(event, isContinuous ? elapsed : null);
  lookUpDashboards(event);
};

const onError = () => {
  // Only an HTTP error closes the stream. The browser does not tell its status.
  const isRefused = events.readyState === EventSource.CLOSED;
  events.close();
  showOffline(isRefused ? "This monitor is unavailable, or has too many viewers" : "This peer is not responding");
};

const openStream = (url) => {
  events?.close();
  events = new EventSource(url);
  events.onmessage = onEvent;
  events.onerror = onError;
  // A mounted monitor ends each response soon, so that its application can exit. The browser reports that as an error.
  // Waiting for that error lets the next request reuse the connection.
  events.addEventListener("end", ({ data }) => {
    events.onerror = () => openStream(`cluster?since=${data}`);
  });
};

const connect = () => {
  openStream("cluster");
  connectedAt = now();
};

// Durations are absolute, so that a clock that is set back does not suspend these checks.
const checkConnection = () => {
  const since = (time) => Math.abs(now() - time);
  const isClosed = events.readyState === EventSource.CLOSED;
  const silence = Math.min(since(connectedAt), since(updatedAt));
  if (outage || since(updatedAt ?? connectedAt) > STALE_S) showOffline(outage ?? "This peer is not responding");
  if (isClosed ? since(connectedAt) > RETRY_S : silence > SILENT_S) connect();
};

connect();
setInterval(checkConnection, 500);
