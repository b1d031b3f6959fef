import { connect } from 'tombolo';

const db = connect({ endpoints: ['localhost:7104'], timeout: 10_000 });
const keys = db.namespace('default');

await keys.put('greeting', 'hello');
const entry = await keys.get('greeting');
console.log(entry?.text); // hello
import { Session } from 'tombolo';

const session = new Session();
await keys.withSession(session).put('cart/ada', '3 lemons');
const cookie = session.token;

// In the user's next request, in any region:
const cart = await keys.withSession(Session.from(cookie)).get('cart/ada');
console.log(cart?.text); // 3 lemons
import { TomboloError } from 'tombolo';

try {
  await db.namespace('missing').put('greeting', 'hello');
} catch (error) {
  if (!(error instanceof TomboloError)) throw error;
  console.log(error.reason, error.outcome); // NAMESPACE_NOT_FOUND not-applied
}
