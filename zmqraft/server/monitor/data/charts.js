// The charts of the throughput and the commit latency.
"use strict";

// The charts span 30 seconds at first, and grow to 5 minutes.
const SPAN_MIN_S = 30;
const SPAN_MAX_S = 300;
const LABEL_GAP_PX = 6;

let samples = [];  // {time, isAfterGap, rate, writes, reads, p50, p99}
// When each leader was elected, by term, on this computer's clock.
const electedAt = new Map();
// The legend of each line of the throughput, by the field of the samples.
let rateLabels = { rate: "" };

// Returns the smallest of 1, 2, 4, 6, 8, 10, 20, ... that is at least the value.
const roundUp = (value) => {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((step) => step * power >= value) ?? 10);
};

const overlap = (one, other) => one.left < other.right + LABEL_GAP_PX && other.left < one.right + LABEL_GAP_PX
  && one.top < other.bottom && other.top < one.bottom;

// `tones` has the color of each field of the samples to draw, and `floor` is the smallest range of the y axis.
const drawChart = (svg, tones, format, floor) => {
  svg.replaceChildren();
  const add = (tag, attributes, text = "") => {
    const element = svg.appendChild(document.createElementNS(svg.namespaceURI, tag));
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.textContent = text;
    return element;
  };
  // A label that would overlap an earlier one is left out.
  const boxes = [];
  const addLabel = (attributes, text) => {
    const element = add("text", attributes, text);
    const box = element.getBoundingClientRect();
    if (boxes.some((other) => overlap(box, other))) element.remove();
    else boxes.push(box);
  };
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const [left, right, top, bottom] = [3.6 * rem, svg.clientWidth, 1.3 * rem, svg.clientHeight - 1.4 * rem];
  const end = samples.at(-1)?.time ?? 0;
  const span = Math.max(SPAN_MIN_S, end - (samples[0]?.time ?? 0));
  const highest = roundUp(Math.max(floor, ...samples.flatMap((each) => Object.keys(tones).map((name) => each[name] ?? 0))));
  const x = (time) => right - ((end - time) / span) * (right - left);
  const y = (value) => bottom - (value / highest) * (bottom - top);

  for (const value of [0, highest / 2, highest]) {
    add("line", { x1: left, x2: right, y1: y(value), y2: y(value) });
    addLabel({ x: left - 0.5 * rem, y: y(value) + 0.28 * rem, "text-anchor": "end" }, value ? format(value) : "0");
  }
  const step = span <= 60 ? 10 : span <= 120 ? 30 : 60;
  for (let age = 0; age <= span; age += step) {
    const label = age ? `−${step < 60 ? `${age} s` : `${age / 60} min`}` : svg.closest(".stale") ? "offline" : "now";
    addLabel({ x: x(end - age), y: svg.clientHeight, "text-anchor": age ? "middle" : "end" }, label);
  }
  for (const time of [...electedAt.values()].filter((each) => each > samples[0].time).reverse()) {
    add("line", { class: "election", x1: x(time), x2: x(time), y1: top - 0.2 * rem, y2: bottom });
    const anchor = end - time < span / 2 ? "end" : "start";
    addLabel({ class: "election", x: x(time), y: 0.8 * rem, "text-anchor": anchor }, "new leader");
  }
  for (const [name, tone] of Object.entries(tones)) {
    // A missing value is a gap in the line, not a zero.
    const runs = [[]];
    for (const each of samples) {
      if (!isKnown(each[name]) || each.isAfterGap) runs.push([]);
      if (isKnown(each[name])) runs.at(-1).push([x(each.time), y(each[name])]);
    }
    for (const run of runs.filter((points) => points.length)) {
      add("polygon", { class: tone, points: [[run[0][0], bottom], ...run, [run.at(-1)[0], bottom]].join(" ") });
      // The repeated point makes a single sample visible, as a dot.
      add("polyline", { class: tone, points: [run[0], ...run].join(" ") });
    }
  }
};

const TONES = { rate: "blue", writes: "blue", reads: "violet", p50: "blue", p99: "violet" };

// `labels` has the legend of each field of the samples to show.
const showSeries = (figuresId, chartId, labels, figureFormat, axisFormat, floor) => {
  const names = Object.keys(labels);
  fill(figuresId, ...names.map((name) => make(
    "span", "",
    make("b", "", optional(samples.at(-1)?.[name], figureFormat)),
    " ",
    make("span", labels[name] ? `legend faint ${TONES[name]}` : "", labels[name]),
  )));
  drawChart(byId(chartId), Object.fromEntries(names.reverse().map((name) => [name, TONES[name]])), axisFormat, floor);
};

const drawCharts = () => {
  showSeries("rates", "throughput", rateLabels, number, compact, 10);
  showSeries("latencies", "latency", { p50: "median", p99: "p99" }, duration, duration, 0.001);
};

// `leader` is the leader's status, if there is a leader.
const addSample = (sample, leader, isAfterGap) => {
  if (leader && !electedAt.has(leader.currentTerm)) {
    // A zmq-raft peer does not tell for how long it has led.
    const time = now() - (leader.leaderSeconds ?? 0);
    electedAt.set(leader.currentTerm, samples.length ? time : -Infinity);
  }
  samples = [...samples.filter((each) => now() - each.time < SPAN_MAX_S), { ...sample, time: now(), isAfterGap }];
  if (isKnown(sample.writes)) rateLabels = { writes: "writes/s", reads: "reads/s" };
  else if (leader && isKnown(sample.rate)) rateLabels = { rate: isKnown(leader.revision) ? "calls/s" : "entries/s" };
  drawCharts();
};

addEventListener("resize", drawCharts);
drawCharts();
