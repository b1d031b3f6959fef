/** Limits the concurrent requests to a region. Each needs a connection, which costs far more than a short wait. */

import { within } from './time.js';

const SLOTS = 64;

export class Slots {
  #free = SLOTS;
  /** The numbers of the slots that were taken and given back, and the position of the youngest one that was given back. */
  #taken = 0;
  #returned = 0;
  #youngest = 0;
  /** In order of arrival. */
  readonly #waiting = new Set<() => void>();

  /**
   * Waits for a slot, and returns the function that gives it back. So that slow requests do not stop the others, that
   * happens by itself after `holdMs`, unless all requests merely take long. Returns nothing at `until`, or if the signal aborts.
   */
  async take(holdMs: number, until: number, signal: AbortSignal | undefined): Promise<(() => void) | undefined> {
    if (this.#free > 0) {
      this.#free--;
    } else {
      let start = (): void => undefined;
      const started = new Promise<true>((resolve) => {
        start = () => {
          resolve(true);
        };
      });
      this.#waiting.add(start);
      // A slot that has arrived in the last moment must not be lost.
      if (!(await within(started, until, signal)) && this.#waiting.delete(start)) return undefined;
    }
    const position = ++this.#taken;
    let [isHeld, returned] = [true, this.#returned];
    const release = (): void => {
      if (!isHeld) return;
      isHeld = false;
      clearTimeout(timer);
      const [next] = this.#waiting;
      if (next && this.#waiting.delete(next)) next();
      else this.#free++;
    };
    const timer: NodeJS.Timeout = setTimeout(() => {
      const [areAllStuck, isOvertaken] = [returned === this.#returned, position + 2 * SLOTS < this.#youngest];
      returned = this.#returned;
      if (areAllStuck || isOvertaken) release();
      else timer.refresh();
    }, holdMs);
    return () => {
      this.#returned++;
      this.#youngest = Math.max(this.#youngest, position);
      release();
    };
  }
}
