// Line charts of the last 15 minutes.
import { Card } from '../components.js';
import { decimal, timestamp } from '../format.js';
import { html, useMemo, useState } from '../preact.js';

/** Without a region, a series is the maximum of all regions. @typedef {{ name: string, region?: string, of: (sample: import('../types.js').Sample) => number | string | undefined }} Series */

// Each has enough contrast in both themes. Dashes tell the lines apart without colour.
const COLOURS = ['#1596a5', '#8b6fe0', '#cf7a1c', '#d1569a', '#4a88e0', '#5d9b3a', '#a3845c', '#e0604f', '#7d8b99', '#a39316'];
const DASHES = ['none', '6 4', '1 4', '8 4 1 4'];
const compact = new Intl.NumberFormat('en', { notation: 'compact' });

/** @param {number} index @param {string} d */
const line = (index, d) => html`<path d=${d} stroke=${COLOURS[index % 10]} stroke-dasharray=${DASHES[index % 4]} />`;

/** Lines the samples up; a value is undefined where there is none. @param {import('./state.js').History | undefined} history @param {Series[]} series */
function align(history, series) {
  const step = history?.step || 5;
  const all = [...(history?.samples.values() ?? [])].flat();
  const end = Math.floor((history?.end ?? Date.now() / 1000) / step) * step;
  // A young cluster fills the width sooner.
  const start = Math.min(end - 24 * step, ...all.map((it) => it.second));
  const times = Array.from({ length: (end - start) / step + 1 }, (_, index) => start + index * step);
  const lines = series.map(({ region, of }) => {
    /** @type {Map<number, number>} */
    const values = new Map();
    for (const sample of region ? (history?.samples.get(region) ?? []) : all) {
      const value = of(sample);
      if (value !== undefined) values.set(sample.second, Math.max(Number(value), values.get(sample.second) ?? 0));
    }
    return times.map((time) => values.get(time));
  });
  return { times, lines, peak: Math.max(0, ...lines.flat().map((it) => it ?? 0)) };
}

/**
 * The legend has the newest values, or those under the pointer. The scale reaches at least twice `least`, to keep noise flat.
 * @param {{ title: string, history?: import('./state.js').History, series: Series[], least?: number }} props
 */
export function Chart({ title, history, series, least = 1 }) {
  const { times, lines, peak } = useMemo(() => align(history, series), [history, `${series.map((it) => [it.name, it.region])}`]);
  const [pointer, setPointer] = useState(-1);
  const last = times.length - 1;
  const power = 10 ** Math.floor(Math.log10(Math.max(least, peak)));
  const top = power * ([2, 3, 4, 6, 8].find((it) => it * power >= peak) ?? 10);
  /** A gap starts a new part; `h0` makes a dot of a single value. @param {(number | undefined)[]} values */
  const path = (values) => values.map((it, x) => (it === undefined ? '' : `${values[x - 1] === undefined ? 'M' : 'L'}${x} ${100 - (100 * it) / top}h0`)).join('');
  /** @param {PointerEvent & { currentTarget: Element }} event */
  const point = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    setPointer(Math.round(((clientX - left) / width) * last));
  };
  const legend = series.map(({ name }, index) => {
    const value = times[pointer] ? lines[index][pointer] : lines[index].slice(-3).findLast((it) => it !== undefined);
    return html`<li><svg width="18" height="4" aria-hidden="true">${line(index, 'M1 2h16')}</svg>${name} <b>${value === undefined ? '–' : decimal(value)}</b></li>`;
  });
  return html`<${Card} title=${title} actions=${html`<span class="as-of">${times[pointer] ? timestamp(times[pointer] * 1000) : history && `peak ${decimal(peak)}`}</span>`}>
    <div class="chart" aria-hidden="true">
      <div>${[top, top / 2, 0].map((it) => html`<span>${compact.format(it)}</span>`)}</div>
      <svg viewBox="0 0 ${last} 100" preserveAspectRatio="none" onPointerMove=${point} onPointerLeave=${() => setPointer(-1)}>
        <path class="grid" d="M0 0H${last}M0 50H${last}M0 100H${last}${times[pointer] ? `M${pointer} 0V100` : ''}" />
        ${lines.map((values, index) => line(index, path(values)))}
      </svg>
      <div>${[0, last >> 1, last].map((it) => html`<span>${timestamp(times[it] * 1000).slice(-8, -3)}</span>`)}</div>
    </div>
    <ul class="legend">${legend}</ul>
  <//>`;
}
