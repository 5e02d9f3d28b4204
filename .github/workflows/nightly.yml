name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        shell: bash
        run: |
          steps=$(.ci/long --list | cut -d ' ' -f 1 | jq --raw-input . | jq --slurp --compact-output .)
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  long:
    needs: list
    name: ${{ matrix.step }}
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    uses: ./.github/workflows/script.yml
    with:
      command: .ci/long ${{ matrix.step }}
      minutes: 360
