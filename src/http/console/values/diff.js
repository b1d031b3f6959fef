// Finds the lines of a text that another one lacks, and the words in them.

/** @typedef {{ text: string, changed: boolean }} Part */
/** @typedef {{ parts: Part[], changed: boolean }} Line */

/**
 * Marks the items of both lists that are not in their longest common subsequence. If that takes more steps than
 * `budget` has left, it marks all between the common start and the common end.
 * @param {string[]} one @param {string[]} other @param {{ steps: number }} budget
 */
function unmatched(one, other, budget) {
  let [start, oneEnd, otherEnd] = [0, one.length, other.length];
  while (start < oneEnd && start < otherEnd && one[start] === other[start]) start++;
  while (start < oneEnd && start < otherEnd && one[oneEnd - 1] === other[otherEnd - 1]) [oneEnd, otherEnd] = [oneEnd - 1, otherEnd - 1];
  const marks = [new Uint8Array(one.length).fill(1, start, oneEnd), new Uint8Array(other.length).fill(1, start, otherEnd)];
  const [height, width] = [oneEnd - start + 1, otherEnd - start + 1];
  if (height * width > budget.steps) return marks;
  budget.steps -= height * width;
  const common = new Uint16Array(height * width);
  for (let y = height - 2; y >= 0; y--) {
    for (let x = width - 2; x >= 0; x--) {
      const at = y * width + x;
      common[at] = one[start + y] === other[start + x] ? common[at + width + 1] + 1 : Math.max(common[at + 1], common[at + width]);
    }
  }
  for (let y = 0, x = 0; y < height - 1 && x < width - 1; ) {
    if (one[start + y] === other[start + x]) marks[0][start + y++] = marks[1][start + x++] = 0;
    else if (common[(y + 1) * width + x] >= common[y * width + x + 1]) y++;
    else x++;
  }
  return marks;
}

/** Long lines have longer words, so that there are fewer. @param {string} line */
const words = (line) => line.match(line.length > 20_000 ? /.{1,100}/gsu : /[\p{L}\p{N}\p{M}]{1,40}|./gsu) ?? [];

/** @param {string[]} texts @param {Uint8Array} marks */
function joined(texts, marks) {
  /** @type {Part[]} */
  const parts = [];
  texts.forEach((text, at) => {
    // A space between two changed words joins them.
    const changed = marks[at] === 1 || (text === ' ' && marks[at - 1] === 1 && marks[at + 1] === 1);
    const last = parts.at(-1);
    if (last?.changed === changed) last.text += text;
    else parts.push({ text, changed });
  });
  return parts;
}

/**
 * The lines of both texts, with what differs marked. In indented JSON, a comma at the end of a line does not count.
 * @param {string} one @param {string} other @param {boolean} isJson @returns {Line[][]}
 */
export function diff(one, other, isJson) {
  const budget = { steps: 2_000_000 };
  const texts = [one.split('\n'), other.split('\n')];
  const compared = isJson ? texts.map((lines) => lines.map((it) => it.replace(/,$/, ''))) : texts;
  const marks = unmatched(compared[0], compared[1], budget);
  const sides = texts.map((lines, side) =>
    lines.map((text, at) => {
      const changed = marks[side][at] === 1;
      const indent = changed && isJson ? text.search(/\S/) : 0;
      return { changed, parts: [{ text: text.slice(0, indent), changed: false }, { text: text.slice(indent), changed }] };
    }),
  );
  // Changed lines at the same place are compared word by word.
  for (let y = 0, x = 0, pairs = 0; y < texts[0].length && x < texts[1].length && pairs < 500; ) {
    if (marks[0][y] && marks[1][x]) {
      const pair = [words(texts[0][y]), words(texts[1][x])];
      [sides[0][y].parts, sides[1][x].parts] = unmatched(pair[0], pair[1], budget).map((it, side) => joined(pair[side], it));
      pairs++;
    }
    [y, x] = [y + Number(marks[0][y] >= marks[1][x]), x + Number(marks[1][x] >= marks[0][y])];
  }
  return sides;
}
