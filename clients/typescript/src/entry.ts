/** What reads return. */

import { parseJson } from './digits.js';
import { refused, TomboloError } from './error.js';
import * as wire from './wire.js';

/** A value. Each accessor is for one type, and throws `TYPE_MISMATCH` for the others. */
export class Value {
  readonly #content: () => wire.Value | undefined;
  #byName: Map<string, Value> | undefined;

  /** @internal */
  constructor(content: () => wire.Value | undefined) {
    this.#content = content;
  }

  /** A plain value, a document, a register, a maximum or a minimum. */
  get bytes(): Buffer {
    const { data, dataBase64 } = this.#expect('bytes', (it) =>
      (it.data ?? it.dataBase64) === undefined ? undefined : it,
    );
    return wire.decode(data, dataBase64);
  }

  get text(): string {
    return this.#content()?.data ?? this.bytes.toString();
  }

  json(): unknown {
    return parseJson(this.text);
  }

  /** The sum of a counter. Throws `COUNTER_OVERFLOW` if it exceeds 64 bits. */
  get counter(): bigint {
    if (this.#content()?.saturated) {
      throw new TomboloError({ code: 'OUT_OF_RANGE', reason: 'COUNTER_OVERFLOW', message: 'the sum exceeds 64 bits' });
    }
    return BigInt(this.#expect('a counter', (it) => it.counter));
  }

  get flag(): boolean {
    return this.#expect('a flag', (it) => it.flag);
  }

  /** The elements of a set, in byte order. */
  get elements(): Buffer[] {
    const { elements = [], elementsBase64 } = this.#expect('a set', (it) => it.set);
    return elementsBase64?.map((it) => Buffer.from(it, 'base64')) ?? elements.map((it) => Buffer.from(it));
  }

  /** The fields of a map. A name occurs twice if regions have concurrently given it two types. */
  get fields(): [name: string, value: Value][] {
    return this.#expect('a map', (it) => it.map).fields.map(({ name, value }) => [name, new Value(() => value)]);
  }

  field(name: string): Value | undefined {
    // Of two fields with one name, the first counts.
    this.#byName ??= new Map(this.fields.reverse());
    return this.#byName.get(name);
  }

  #expect<T>(type: string, pick: (value: wire.Value) => T | undefined): T {
    const content = this.#content();
    if (!content) throw refused('TYPE_MISMATCH', 'there is no value: the key is absent, or the read has omitted it');
    const picked = pick(content);
    if (picked === undefined) throw refused('TYPE_MISMATCH', `the value is not ${type}`);
    return picked;
  }
}

/** A value, and the write that has created it. */
export class Version extends Value {
  /** Identifies the write together with its key, in every region. */
  readonly dot: string;
  /** The region that has written the value. */
  readonly region: string;
  readonly writeTime: Date;
  readonly expireTime: Date | undefined;

  /** @internal */
  constructor(version: wire.Version) {
    super(() => version.value);
    this.dot = wire.dotText(version.dot);
    this.region = version.originRegion;
    this.writeTime = new Date(version.writeTime);
    this.expireTime = version.expireTime === undefined ? undefined : new Date(version.expireTime);
  }
}

/** A key with its value. If it has concurrent values that nothing merges, the accessors throw `CONFLICT`. */
export class Entry extends Value {
  /** The key as text. Use `keyBytes` for keys that are not UTF-8. */
  readonly key: string;
  readonly keyBytes: Buffer;
  readonly exists: boolean;
  /** Several only under the rule `siblings`. */
  readonly versions: readonly Version[];
  /** A write with this context replaces exactly these versions. A check with it holds until the key changes. */
  readonly context: string;
  /** In a scan with a delimiter: the entry has no value, and stands for all keys that begin with `key`. */
  readonly isPrefix: boolean;
  readonly #isOutsideHome: boolean;

  /** @internal */
  constructor({ key, keyBase64, versions, context, merged, isPrefix, outsideHome }: wire.KeyResult) {
    super(() => {
      if (merged) return merged.value;
      if (versions.length <= 1) return versions[0]?.value;
      throw refused('CONFLICT', `key \`${this.key}\` has several concurrent values; they are in \`versions\``);
    });
    this.keyBytes = wire.decode(key, keyBase64);
    this.key = key ?? this.keyBytes.toString();
    this.exists = versions.length > 0 && !merged?.deleted;
    this.versions = versions.map((it) => new Version(it));
    this.context = wire.urlSafe(context);
    this.isPrefix = isPrefix ?? false;
    this.#isOutsideHome = outsideHome ?? false;
  }

  /**
   * Whether only another region may write the key, and may have a newer value.
   * @internal
   */
  get isOutsideHome(): boolean {
    return this.#isOutsideHome;
  }
}
