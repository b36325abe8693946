// Formats values, and puts them on the page.
"use strict";

const NONE = "–";

const byId = (id) => document.getElementById(id);
const isKnown = (value) => value !== null && value !== undefined;
// The wall clock, because the monotonic one stands still while the computer sleeps.
const now = () => Date.now() / 1000;

// --- Elements ---

// Each number gets its own text node, so that a change of the number leaves the words around it selected.
const NUMBER = /(\d+(?:[,.]\d+)*)/;

const make = (tag, className, ...children) => {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children.flatMap((child) => (typeof child === "string" ? child.split(NUMBER) : child)));
  return element;
};

// A key identifies an item of a list from one update to the next.
const withKey = (key, element) => {
  element.dataset.key = key;
  return element;
};

const isSelectedFigure = (node) => {
  const selection = getSelection();
  return node.nodeName === "DD" && !selection.isCollapsed
    && node.contains(selection.getRangeAt(0).commonAncestorContainer);
};

const patchNode = (old, fresh) => {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
  } else if (!isSelectedFigure(old)) {
    for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
    patchChildren(old, fresh);
  }
};

const patchChildren = (parent, freshParent) => {
  const remaining = [...parent.childNodes];
  for (const fresh of [...freshParent.childNodes]) {
    const index = remaining.findIndex((old) => old.nodeName === fresh.nodeName && old.dataset?.key === fresh.dataset?.key);
    if (index < 0) {
      parent.insertBefore(fresh, remaining[0] ?? null);
    } else {
      for (const old of remaining.splice(0, index)) old.remove();
      patchNode(remaining.shift(), fresh);
    }
  }
  for (const old of remaining) old.remove();
};

// Changes only what differs, so that a selection and the focus survive, and screen readers do not repeat the rest.
const fill = (id, ...children) => patchChildren(byId(id), make("div", "", ...children));

// --- Formats ---

const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
const compact = (value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
const count = (value) => (value < 1e8 ? number(value) : compact(value));
const optional = (value, format) => (isKnown(value) ? format(value) : NONE);

const duration = (seconds) => {
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
};

const size = (bytes) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) { bytes /= 1024; unit += 1; }
  return `${number(bytes)} ${units[unit]}`;
};
