// What pages are made of.
export * from './components/actions.js';
export * from './components/layout.js';
export * from './components/status.js';
