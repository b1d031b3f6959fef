// Line charts of the last 15 minutes.
import { Card } from '../components.js';
import { decimal, timestamp } from '../format.js';
import { html, useEffect, useMemo } from '../preact.js';
import { Store } from '../store.js';

/** The samples of each source, such as a region. @template S @typedef {{ end: number, step: number, samples: Map<string, (S & { second: number })[]> }} History */
/** Without a source, a series is the maximum of all. @template S @typedef {{ name: string, source?: string, of: (sample: S) => number | string | undefined }} Series */
/**
 * `binary` rounds the scale in powers of 1,024. On a `logarithmic` one, a spike does not flatten all other values.
 * @typedef {{ format: (value: number) => string, scale?: 'binary' | 'logarithmic' }} Unit
 */

export const HISTORY_SECONDS = 900;
const LOWEST_LOGARITHMIC = 0.0001;

// Each has enough contrast in both themes. Dashes tell the lines apart without colour.
const COLOURS = ['#1596a5', '#8b6fe0', '#cf7a1c', '#d1569a', '#4a88e0', '#5d9b3a', '#a3845c', '#e0604f', '#7d8b99', '#a39316'];
const DASHES = ['none', '6 4', '1 4', '8 4 1 4'];
const compact = new Intl.NumberFormat('en', { notation: 'compact' });

/** The second that the user points at, in all charts of the page; 0 for none. */
const cursor = new Store(0);
const release = () => cursor.set(0);

/** @param {number} index @param {string} d */
const line = (index, d) => html`<path d=${d} stroke=${COLOURS[index % 10]} stroke-dasharray=${DASHES[index % 4]} />`;

/** Lines the samples up; a value is undefined where there is none. @template S @param {History<S> | undefined} history @param {Series<S>[]} series */
function align(history, series) {
  const step = history?.step || 5;
  const all = [...(history?.samples.values() ?? [])].flat();
  const end = Math.floor((history?.end ?? Date.now() / 1000) / step) * step;
  // A young cluster fills the width sooner.
  const start = Math.min(end - 24 * step, ...all.map((it) => it.second));
  const times = Array.from({ length: (end - start) / step + 1 }, (_, index) => start + index * step);
  const lines = series.map(({ source, of }) => {
    /** @type {Map<number, number>} */
    const values = new Map();
    for (const sample of source ? (history?.samples.get(source) ?? []) : all) {
      const value = of(sample);
      if (value !== undefined) values.set(sample.second, Math.max(Number(value), values.get(sample.second) ?? 0));
    }
    return times.map((time) => values.get(time));
  });
  const known = lines.flat().filter((it) => it !== undefined);
  return { times, step, lines, low: Math.min(...known), peak: known.length ? Math.max(...known) : undefined };
}

/**
 * Round figures for the axis, from the top, and the height of a value from 0 to 1.
 * @param {number} low @param {number} high @param {Unit['scale']} kind @returns {{ ticks: number[], height: (value: number) => number }}
 */
function scale(low, high, kind) {
  if (kind === 'logarithmic') {
    const top = Math.ceil(Math.log10(high));
    const decades = Math.max(1, top - Math.floor(Math.log10(Math.max(LOWEST_LOGARITHMIC, low))));
    const ticks = Array.from({ length: decades + 1 }, (_, index) => Number(`1e${top - index}`));
    return { ticks, height: (value) => Math.max(0, 1 - (top - Math.log10(value)) / decades) };
  }
  const base = kind === 'binary' ? 1024 ** Math.floor(Math.log2(high) / 10) : 1;
  const power = base * 10 ** Math.floor(Math.log10(high / base));
  const top = power * ([2, 3, 4, 6, 8].find((it) => it * power >= high) ?? 10);
  return { ticks: [top, top / 2, 0], height: (value) => value / top };
}

/**
 * The legend has the newest values, or those at the cursor, which the pointer and the arrow keys move. The scale reaches
 * at least `least`, to keep noise flat. `marks` are the seconds of events.
 * @template S
 * @param {{ title: string, history?: History<S>, series: Series<S>[], least?: number, unit?: Unit, marks?: number[], empty?: string }} props
 */
export function Chart({ title, history, series, least = 1, unit, marks = [], empty = 'No samples' }) {
  const { times, step, lines, low, peak } = useMemo(() => align(history, series), [history, `${series.map((it) => [it.name, it.source])}`]);
  useEffect(() => release, []);
  const pointer = times.indexOf(cursor.use());
  const last = times.length - 1;
  const chosen = pointer < 0 ? last : pointer;
  const { ticks, height } = scale(low, Math.max(least, peak ?? 0), unit?.scale);
  const format = unit?.format ?? decimal;
  /** A gap starts a new part; `h0` makes a dot of a single value. @param {(number | undefined)[]} values */
  const path = (values) => values.map((it, x) => (it === undefined ? '' : `${values[x - 1] === undefined ? 'M' : 'L'}${x} ${100 - 100 * height(it)}h0`)).join('');
  /** @param {number} index */
  const move = (index) => cursor.set(times[Math.max(0, Math.min(last, index))]);
  /** @param {PointerEvent & { currentTarget: Element }} event */
  const point = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    move(Math.round(((clientX - left) / width) * last));
  };
  /** @param {KeyboardEvent} event */
  const press = (event) => {
    const by = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -12, PageUp: 12, Home: -last, End: last }[event.key];
    if (event.key === 'Escape') release();
    if (!by || event.altKey || event.metaKey) return;
    event.preventDefault();
    move(chosen + by);
  };
  const figures = lines.map((values) => {
    const value = pointer < 0 ? values.slice(-3).findLast((it) => it !== undefined) : values[pointer];
    return value === undefined ? '–' : format(value);
  });
  const time = timestamp(times[chosen] * 1000);
  const events = marks.filter((it) => it >= times[0]).map((it) => `M${Math.min(last, (it - times[0]) / step)} -6v6`).join('');
  return html`<${Card} title=${title} actions=${html`<span class="as-of">${pointer < 0 ? peak !== undefined && `peak ${format(peak)}` : time}</span>`}>
    <div class="chart" tabindex="0" role="slider" aria-label="${title}: time" aria-valuemin="0" aria-valuemax=${last} aria-valuenow=${chosen}
      aria-valuetext="${time}: ${series.map((it, index) => `${it.name} ${figures[index]}`).join(', ')}" onKeyDown=${press} onBlur=${release}>
      <div>${ticks.map((it) => html`<span>${it && (unit ?? compact).format(it)}</span>`)}</div>
      <svg viewBox="0 0 ${last} 100" preserveAspectRatio="none" onPointerDown=${point} onPointerMove=${point} onPointerLeave=${release}>
        <path class="grid" d=${ticks.map((it) => `M0 ${100 - 100 * height(it)}H${last}`).join('')} />
        ${events && html`<path class="mark" d=${events} />`}
        ${pointer >= 0 && html`<path class="cursor" d="M${pointer} 0V100" />`}
        ${lines.map((values, index) => line(index, path(values)))}
      </svg>
      ${history && peak === undefined && html`<p>${empty}</p>`}
      <div>${[0, last >> 1, last].map((it) => html`<span>${timestamp(times[it] * 1000).slice(-8)}</span>`)}</div>
    </div>
    <ul class="legend">
      ${series.map(({ name }, index) => html`<li><svg width="18" height="4" aria-hidden="true">${line(index, 'M1 2h16')}</svg>${name} <b>${figures[index]}</b></li>`)}
      ${events && html`<li><svg width="4" height="10" aria-hidden="true"><path class="mark" d="M2 1v8" /></svg>event</li>`}
    </ul>
  <//>`;
}
