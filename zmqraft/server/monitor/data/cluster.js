// Presents an event of `Dashboard.to_json`. Conclusions about the cluster come from the verdict, never from here.
"use strict";

// --- Headline ---

// Until it has started, a peer knows no members to probe.
const STARTING = ["This peer is starting", "If this takes long, check its logs. Meanwhile, use another peer's dashboard."];

const announce = ({ title, remedy, summary, health, tone, links = [] }) => {
  fill("title", title);
  fill("remedy", remedy);
  fill("summary", summary);
  fill("links", ...links);
  fill("health", health);
  byId("health").className = `badge ${tone}`;
  document.title = `${health} · zmqraft`;
};

const healthOf = ({ verdict, findings, silentSpares }) => {
  if (verdict.state === "unavailable") return ["Unavailable", "bad"];
  if (verdict.state !== "available") return ["Unknown", "plain"];
  if (findings.length) return [findings.length === 1 ? "1 problem" : `${findings.length} problems`, "warn"];
  return silentSpares.length ? ["Available", "warn"] : ["Healthy", "good"];
};

const describeLeader = ({ currentTerm, leaderSeconds, revision }) => {
  const facts = [`Term ${currentTerm}`];
  if (isKnown(leaderSeconds)) facts.push(`leader for ${duration(Math.ceil(leaderSeconds))}`);
  if (isKnown(revision)) facts.push(`revision ${number(revision)}`);
  return facts.join(" · ");
};

// `leader` is the leader's status, if there is a leader.
const headlineOf = (event, leader) => {
  const { verdict, members, fullDiskRemedy } = event;
  if (fullDiskRemedy) {
    const summary = members.length ? verdict.headline : "Meanwhile, use another peer's dashboard.";
    const links = members.length ? [] : dashboardLinks();
    return { title: "This peer's disk is full", remedy: fullDiskRemedy, summary, links, health: "Disk full", tone: "bad" };
  }
  const [health, tone] = healthOf(event);
  const [title, remedy] = members.length ? [verdict.headline, verdict.remedy] : STARTING;
  return { title, remedy, summary: leader ? describeLeader(leader) : "", health, tone };
};

// --- Peers ---

const ROLES = { Leader: ["Leader", "good"], Candidate: ["Candidate", "warn"], Client: ["Not a member", "warn"] };

// For each member that the page has seen up, by id: the `seconds` for which it has since seen the member down, and
// whether it has missed a part of that time (`hasGap`).
const downtimes = new Map();

// `elapsed` is the time since the previous event, or null if the page could not see the members all that time.
const trackDowntimes = (members, elapsed) => {
  for (const { id, status } of members) {
    const downtime = downtimes.get(id);
    if (status) downtimes.set(id, { seconds: 0, hasGap: false });
    else if (downtime && isKnown(elapsed)) downtime.seconds += elapsed;
    else if (downtime) downtime.hasGap = true;
  }
};

const roleOf = ({ id, status, isReplica, isJoining, isSilentSpare }, verdict) => {
  if (isReplica) return ["Read replica", "plain"];
  if (isJoining) return ["Waiting to join", "warn"];
  if (status) return ROLES[status.state] ?? [status.state, "plain"];
  if (verdict.isPartialView) return ["Unknown", "plain"];
  if (isSilentSpare) return ["Not responding", "warn"];
  const downtime = downtimes.get(id);
  if (!downtime?.seconds) return ["Down", "bad"];
  return [`Down for ${downtime.hasGap ? "at least " : ""}${duration(Math.ceil(downtime.seconds))}`, "bad"];
};

const field = (name, value, format, isHigh = false) => make(
  "div", "", make("dt", "", name), make("dd", isHigh ? "warn" : isKnown(value) ? "" : "faint", optional(value, format)),
);

// `leader` is the leader's status, if there is a leader.
const card = (peer, leader, verdict) => {
  const { id, url, status, divergedFrom, isCutOff } = peer;
  const [role, tone] = roleOf(peer, verdict);
  const fields = [
    field("Applied", status?.lastApplied, count),
    field("Lag", peer.lag, count, peer.lag > 10000),
    field("Term", status?.currentTerm, count),
    field("Disk sync", status?.recentSyncSeconds, duration, status?.recentSyncSeconds > 0.1),
    field("Round trip", status && leader?.followers?.[id]?.roundTripSeconds, duration),
    field("Connections", status?.connections, number),
    field("Log size", status?.logSize, size),
    field("Free disk", status?.diskFree, size, isKnown(status?.diskFree) && status.diskFree < 1e9),
  ];
  const notes = [];
  if (divergedFrom) notes.push(make("p", "note bad", make("b", "", `Diverged from ${divergedFrom}`)));
  if (isCutOff) notes.push(make("p", "note bad", make("b", "", "Cut off from the leader")));
  if (status?.compactionWaitsFor) notes.push(make("p", "note warn", `Compaction blocked: ${status.compactionWaitsFor}`));
  return withKey(id, make(
    "article", divergedFrom || isCutOff ? "bad" : tone,
    make("header", "", make("h2", "", id), make("span", `badge ${tone}`, role)),
    make("p", "url faint", url),
    make("dl", "", ...fields),
    make("div", "", ...notes),
  ));
};

const showPeers = ({ members, silentSpares, verdict }, leader) => {
  const spares = silentSpares.map((id) => ({ id, url: "Spare", isSilentSpare: true }));
  const peers = [...members, ...spares].sort((one, other) => (one.id < other.id ? -1 : 1));
  fill("members", ...peers.map((peer) => card(peer, leader, verdict)));
};

// --- Findings and leader changes ---

// An item stays the same one while its figures change.
const item = (tone, message, detail = "") => withKey(
  message.replace(new RegExp(NUMBER, "g"), ""), make("li", tone, make("b", "", message), make("span", "faint", detail)),
);

const showFindings = ({ findings, verdict }, isHealthy) => {
  const items = findings.map((each) => item(each.blocksWrites ? "bad" : "warn", each.message, each.remedy));
  if (isHealthy) items.push(item("good", "No problems found.", "The checks of zmqraft doctor run every second."));
  fill("findings", ...items, ...verdict.notes.map((note) => item("plain", note)));
};

// Each peer reports when it has learned of an election, and forgets that when it restarts. The page keeps the first
// time that it has shown, so that the time does not depend on which peers are left to ask.
const electionTimes = new Map();

const leaderChange = ([seconds, what, why]) => {
  const date = new Date(seconds * 1000);
  const time = date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
  return withKey(seconds, make("li", "", make("time", "", time), make("b", "", what), make("span", "faint", why)));
};

const showLeaderChanges = ({ leaders, elections }) => {
  for (const [seconds, what] of leaders) {
    if (elections.includes(what) && !electionTimes.has(what)) electionTimes.set(what, seconds);
  }
  const changes = leaders.map(([seconds, what, why]) => [electionTimes.get(what) ?? seconds, what, why]);
  changes.sort(([one], [other]) => other - one);
  fill("leaders", ...(changes.length ? changes.map(leaderChange) : [make("li", "faint", "None reported.")]));
};

// `elapsed` is the time since the previous event, or null if the page was offline meanwhile.
const show = (event, elapsed) => {
  const { verdict, members, jobs } = event;
  const leader = members.find((member) => member.id === event.leaderId)?.status;
  const headline = headlineOf(event, leader);
  announce(headline);
  trackDowntimes(members, verdict.isPartialView ? null : elapsed);
  showPeers(event, leader);
  showFindings(event, headline.tone === "good");
  fill("jobs", ...Object.entries(jobs).map(([path, backlog]) => item("", path, backlog)));
  byId("jobs").parentNode.hidden = !Object.keys(jobs).length;
  showLeaderChanges(event);
  // The stream may have moved to another worker of the application, which has no rates yet. That is no gap.
  if (event.isFirstProbe && isKnown(elapsed)) return;
  addSample(event.sample, leader, !isKnown(elapsed));
};
