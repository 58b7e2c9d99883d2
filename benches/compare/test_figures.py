"""The published figures are those of the results, and the results say what they have measured."""

import unittest

from figures import BLOCK, BLOCKS, PAGES, with_current_figures
from harness import RESULTS


class Figures(unittest.TestCase):
    def test_the_pages_have_the_figures_of_the_results(self):
        for page in PAGES:
            text = page.read_text()
            self.assertEqual(text, with_current_figures(text), "run `tools/bench figures`")

    def test_every_block_is_on_one_page(self):
        names = [found[2] for page in PAGES for found in BLOCK.finditer(page.read_text())]
        self.assertCountEqual(names, BLOCKS)

    def test_every_result_names_its_commit_build_workers_and_processor(self):
        setup = r"- Commit: [0-9a-f]{8,}\.\n- Build: .+\n- Workers per node: \d.*\n- Machine: .+\n"
        for page in RESULTS.glob("*.md"):
            with self.subTest(page.name):
                self.assertRegex(page.read_text(), setup)
