import js from '@eslint/js';

export default [
  js.configs.recommended,
  {
    rules: {
      // TypeScript reports unknown names, and knows the browser's globals.
      'no-undef': 'off',
      eqeqeq: ['error', 'always', { null: 'ignore' }],
      'no-shadow': 'error',
      'no-var': 'error',
      'prefer-const': 'error',
      'no-restricted-properties': ['error', ...['innerHTML', 'outerHTML', 'insertAdjacentHTML']
        .map((property) => ({ property, message: 'Use dom.js, so that text from users stays text.' }))],
    },
  },
];
