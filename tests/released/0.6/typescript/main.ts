import { connect } from 'tombolo';

import { createApp } from './app.js';

const { ENDPOINTS = 'localhost:7104', REGIONS, PORT = '3000', SECRET } = process.env;
if (!SECRET) throw new Error('set SECRET, which signs the cookies');

const db = connect(REGIONS ? { regions: JSON.parse(REGIONS) as Record<string, string> } : { endpoints: ENDPOINTS });
const app = await createApp(db, SECRET);
app.listen(Number(PORT), '127.0.0.1', (error) => {
  if (error) throw error;
  console.log(`listening on http://127.0.0.1:${PORT}`);
});
