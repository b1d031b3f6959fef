import { connect } from 'tombolo';

import { createApp } from './app.js';

const { ENDPOINTS = 'localhost:7104', PORT = '3000', SECRET } = process.env;
if (!SECRET) throw new Error('set SECRET, which signs the cookies');

const app = await createApp(connect({ endpoints: ENDPOINTS }), SECRET);
app.listen(Number(PORT), '127.0.0.1', (error) => {
  if (error) throw error;
  console.log(`listening on http://127.0.0.1:${PORT}`);
});
