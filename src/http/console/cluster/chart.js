// Line charts of the last 15 minutes.
import { Card } from '../components.js';
import { timestamp } from '../format.js';
import { html, useEffect, useLayoutEffect, useRef, useState } from '../preact.js';
import plot from '../vendor/uplot.js';
import { HISTORY_SECONDS } from './state.js';

/** Without a region, a series is the maximum of all regions. @typedef {{ name: string, region?: string, of: (sample: import('../types.js').Sample) => number | string | undefined }} Series */

const Plot = /** @type {typeof import('uplot')} */ (/** @type {unknown} */ (plot));
// Each has enough contrast in both themes. Dashes tell the lines apart without colour.
const COLOURS = ['#1596a5', '#8b6fe0', '#cf7a1c', '#d1569a', '#4a88e0', '#5d9b3a', '#a3845c', '#e0604f', '#7d8b99', '#a39316'];
const DASHES = [[], [7, 3], [2, 3], [9, 3, 2, 3]];
const HEIGHT = 140;

/** A reference for an element, and its width. */
export function useWidth() {
  const ref = useRef(/** @type {HTMLElement | null} */ (null));
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([it]) => setWidth(Math.floor(it.contentRect.width)));
    if (ref.current) observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return { ref, width };
}

/**
 * The legend has the newest values, or those under the pointer.
 * @param {{ title: string, history?: import('./state.js').History, series: Series[], format: (value: number) => string }} props
 */
export function Chart({ title, history, series, format }) {
  const { ref, width } = useWidth();
  const chart = useRef(/** @type {import('uplot') | null} */ (null));
  const [pointer, setPointer] = useState(/** @type {number | null | undefined} */ (null));
  const step = history?.step || 5;
  const end = Math.floor((history?.end ?? Date.now() / 1000) / step) * step;
  const all = [...(history?.samples.values() ?? [])].flat();
  // A young cluster fills the width sooner.
  const first = Math.min(end - 120, ...all.map((it) => it.second));
  const length = Math.floor(Math.min(HISTORY_SECONDS, end - first) / step) + 1;
  const times = Array.from({ length }, (_, index) => end - (length - 1 - index) * step);
  const lines = series.map(({ region, of }) => {
    /** @type {Map<number, number>} */
    const values = new Map();
    for (const sample of region ? (history?.samples.get(region) ?? []) : all) {
      const value = of(sample);
      if (value !== undefined) values.set(sample.second, Math.max(Number(value), values.get(sample.second) ?? 0));
    }
    return times.map((time) => values.get(time) ?? null);
  });
  const names = `${series.map((it) => it.name)}`;

  useEffect(() => {
    const element = ref.current;
    if (!element || !width) return;
    const axis = { stroke: () => getComputedStyle(element).color, font: '11px Inter, system-ui, sans-serif', ticks: { show: false } };
    chart.current = new Plot(
      {
        width,
        height: HEIGHT,
        padding: [8, 14, 0, 0],
        legend: { show: false },
        cursor: { y: false, drag: { x: false }, points: { show: false } },
        hooks: { setCursor: [(it) => setPointer(it.cursor.idx)] },
        scales: { y: { range: (_, __, max) => [0, Math.max(2, (max ?? 0) * 1.1)] } },
        axes: [
          { ...axis, size: 22, space: 56, grid: { show: false }, incrs: [60, 120, 300], values: (_, ticks) => ticks.map((it) => timestamp(it * 1000).slice(-8, -3)) },
          { ...axis, size: 44, space: 32, grid: { stroke: '#8894a030', width: 1 }, values: (_, ticks) => ticks.map(format) },
        ],
        series: [{}, ...series.map((_, index) => ({ stroke: COLOURS[index % 10], dash: DASHES[index % 4].map((it) => it * devicePixelRatio), width: 1.75, points: { show: false } }))],
      },
      [times, ...lines],
      element,
    );
    return () => chart.current?.destroy();
  }, [width, names]);
  useEffect(() => chart.current?.setData([times, ...lines]), [history]);

  const peak = format(Math.max(0, ...lines.flat().map(Number)));
  const legend = series.map(({ name }, index) => {
    const value = pointer == null ? lines[index].slice(-3).findLast((it) => it !== null) : lines[index][pointer];
    return html`<li>
      <svg width="18" height="4" aria-hidden="true"><path d="M0 2h18" stroke=${COLOURS[index % 10]} stroke-width="2" stroke-dasharray=${DASHES[index % 4].join(' ')} /></svg>
      ${name} <b>${value == null ? '–' : format(value)}</b>
    </li>`;
  });
  return html`<${Card} title=${title} actions=${html`<span class="as-of">${pointer == null ? `peak ${peak}` : timestamp(times[pointer] * 1000)}</span>`}>
    <div class="chart" ref=${ref} role="img" aria-label="${title} in the last 15 minutes, at most ${peak}"></div>
    <ul class="legend">${legend}</ul>
  <//>`;
}
