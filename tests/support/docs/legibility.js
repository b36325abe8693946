// Evaluates to a list of the texts on a page that are hard to read: faint, clipped, or overlapping another text.
(() => {
  const CONTRAST_MIN = 4.5;
  const TOLERANCE_PX = 1;
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });

  // The relative luminance of colors that are painted over each other, as WCAG 2 defines it.
  const luminance = (layers) => {
    for (const [color, opacity] of [["white", 1], ...layers]) {
      canvas.fillStyle = color;
      canvas.globalAlpha = opacity;
      canvas.fillRect(0, 0, 1, 1);
    }
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data]
      .map((value) => value / 255)
      .map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
  };

  const ancestry = (element) => (element ? [...ancestry(element.parentElement), element] : []);

  const contrast = (element) => {
    const layers = [];
    let opacity = 1;
    for (const style of ancestry(element).map((each) => getComputedStyle(each))) {
      opacity *= style.opacity;
      layers.push([style.backgroundColor, opacity]);
    }
    const color = getComputedStyle(element)[element instanceof SVGElement ? "fill" : "color"];
    const values = [luminance(layers), luminance([...layers, [color, opacity]])];
    return (Math.max(...values) + 0.05) / (Math.min(...values) + 0.05);
  };

  const overlap = (one, other) => Math.min(one.right, other.right) - Math.max(one.left, other.left) > TOLERANCE_PX
    && Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top) > TOLERANCE_PX;

  const problems = [];
  const seen = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const { data: text, parentElement: element } = walker.currentNode;
    const range = new Range();
    range.selectNodeContents(walker.currentNode);
    const boxes = text.trim() ? [...range.getClientRects()] : [];
    if (!boxes.length) continue;
    if (contrast(element) < CONTRAST_MIN) problems.push(`"${text}" has a contrast of ${contrast(element)}`);
    const frame = element.closest("article, section, body").getBoundingClientRect();
    if (boxes.some((box) => box.left < frame.left || box.right > frame.right)) problems.push(`"${text}" sticks out`);
    if (getComputedStyle(element).overflowX === "hidden" && element.scrollWidth > element.clientWidth) {
      problems.push(`"${text}" is clipped`);
    }
    for (const other of seen.filter((each) => boxes.some((box) => overlap(box, each.box)))) {
      problems.push(`"${text}" overlaps "${other.text}"`);
    }
    seen.push(...boxes.map((box) => ({ text, box })));
  }
  return problems;
})();
