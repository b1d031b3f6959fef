// Patterns are relative to the root of the repository, where scripts/lib/test-console runs ESLint.
import js from '@eslint/js';
import globals from 'globals';

export default [
  { ignores: ['src/http/console/vendor/'] },
  js.configs.recommended,
  { rules: { eqeqeq: ['error', 'smart'], 'prefer-const': 'error', 'no-var': 'error' } },
  {
    files: ['src/http/console/**/*.js', 'docs/site/*.js'],
    languageOptions: { globals: globals.browser },
    rules: {
      'no-eval': 'error',
      'no-restricted-syntax': [
        'error',
        {
          selector: 'Identifier[name=/^(innerHTML|outerHTML|insertAdjacentHTML)$/], TemplateElement[value.raw=/dangerouslySet/]',
          message: "Users' text must stay text.",
        },
      ],
    },
  },
  { files: ['**/*.mjs'], languageOptions: { globals: globals.node } },
  // Tests also contain functions that run in the page.
  { files: ['tests/suites/{console,site}/**/*.mjs'], languageOptions: { globals: globals.browser } },
];
