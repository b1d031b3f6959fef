// Shows, compares and edits keys and values.
export * from './values/bytes.js';
export * from './values/editor.js';
export * from './values/view.js';
