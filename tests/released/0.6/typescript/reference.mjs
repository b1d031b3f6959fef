import { connect } from 'tombolo';

const db = connect({ endpoints: ['localhost:7104'], timeout: 10_000 });
const keys = db.namespace('default');
await keys.put('users/ada', { name: 'Ada' }, { ttl: 3600_000 });
const ada = await keys.get('users/ada');
console.log(ada?.json()); // { name: 'Ada' }
console.log(await keys.touch('users/ada', 7200_000)); // true
await keys.delete('users/bob');
const visits = await db.createNamespace('visits', { rule: 'counter', ifAbsent: true });
console.log(await visits.incr('home', { ttl: 60_000 })); // 1n
console.log(await visits.incr('home', { by: 5 })); // 6n
console.log((await visits.get('home'))?.counter); // 6n
const profiles = await db.createNamespace('profiles', { rule: 'json', ifAbsent: true });
await profiles.patch('ada', { age: 36, phone: null });

const tags = await db.createNamespace('tags', { rule: 'set', ifAbsent: true });
await tags.mutate('ada', [{ addElements: ['math', 'poetry'] }]);
console.log((await tags.get('ada'))?.elements.join()); // math,poetry

const users = await db.createNamespace('users', { rule: 'map', ifAbsent: true });
await users.mutate('ada', [{ assign: 'Oslo', field: ['address', 'city'] }]);
console.log((await users.get('ada'))?.field('address')?.field('city')?.text); // Oslo
await keys.put('users/admins/eve', '{}');
for await (const entry of keys.scan({ prefix: 'users/', limit: 1 })) console.log(entry.key); // users/ada

const { entries, next } = await keys.page({ prefix: 'users/', delimiter: '/', limit: 20 });
console.log(entries[1]?.key, entries[1]?.isPrefix, next); // users/admins/ true undefined
const sales = await db.createNamespace('sales', { ifAbsent: true });
await sales.createIndex('by-status', { fields: [{ path: '/status' }, { path: '/total', descending: true }] });
await sales.put('a', { status: 'open', total: 120 });
await sales.put('b', { status: 'open', total: 80 });
for await (const entry of sales.query('by-status', { equal: ['open'], atLeast: 100 })) console.log(entry.key); // a
const claim = await keys.commit({
  checks: [{ key: 'users/ada', absent: true }],
  writes: [{ key: 'users/ada', put: '{}' }],
});
console.log(claim.committed, claim.failed[0]?.entry.text); // false {"name":"Ada"}
const isNew = await keys.transaction(async (tx) => {
  if (await tx.get('email/ada@example.com')) return false;
  tx.put('email/ada@example.com', 'ada');
  return true;
});
console.log(isNew); // true
await keys.put('app/color', 'blue');
const config = await keys.mirror({ prefix: 'app/' });
console.log(config.get('app/color')?.text); // blue

config.on('change', (changed) => console.log(changed, config.get('app/color')?.text));
config.on('error', (error) => console.error('the mirror has stopped', error));
config.close(); // when your program ends
await keys.put('orders/42', 'paid');
for await (const event of keys.watch({ prefix: 'orders/', snapshot: true })) {
  if (event.type === 'snapshot') console.log(event.key, event.versions[0]?.text); // orders/42 paid
  if (event.type === 'snapshotDone' && event.shardsLeft === 0) break;
}
await visits.incr('checkout', { idempotencyKey: 'click 7' });
console.log(await visits.incr('checkout', { idempotencyKey: 'click 7' })); // 1n
