import createClient from 'openapi-fetch';
import type { components, paths } from './tombolo.js';

const client = createClient<paths>({ baseUrl: process.argv[2] });
const path = { namespace: 'default', key: 'users/ada' };

// A value is sent as it is. Without a serializer, the client would quote it as JSON.
const put = await client.PUT('/v1/kv/{namespace}/{key}', { params: { path }, body: 'Ada', bodySerializer: (it) => it });
if (put.error) throw new Error(put.error.message);

const read = await client.GET('/v1/kv/{namespace}/{key}', { params: { path } });
// Its type also allows text, which is the reply to `raw`.
if (typeof read.data !== 'object') throw new Error(read.error?.message);
console.log(read.data.versions[0].value?.data); // Ada

const raw = await client.GET('/v1/kv/{namespace}/{key}', { params: { path, query: { raw: true } }, parseAs: 'text' });
console.log(raw.data); // Ada

const absent = await client.GET('/v1/kv/{namespace}/{key}', { params: { path: { ...path, key: 'nobody' } } });
console.log(absent.error?.reason); // KEY_ABSENT

const watch = await client.GET('/v1/watch/{namespace}', { params: { path, query: { prefix: 'users/' } }, parseAs: 'stream' });

const commit = await client.POST('/v1/kv/{namespace}:commit', {
  params: { path },
  body: { checks: [{ key: path.key, contextCurrent: read.data.context }], writes: [{ key: path.key, put: { data: 'Ada Lovelace' } }] },
});
console.log(commit.data?.committed); // true

let rest = '';
for await (const text of watch.response.body!.pipeThrough(new TextDecoderStream())) {
  const lines = (rest + text).split('\n');
  rest = lines.pop()!;
  for (const line of lines) {
    const message: components['schemas']['WatchResponse'] | { error: components['schemas']['Error'] } = JSON.parse(line);
    if ('error' in message) throw new Error(message.error.message);
    for (const { change } of message.events) {
      if (!change) continue;
      console.log(change.version?.value?.data); // Ada Lovelace
      process.exit();
    }
  }
}
