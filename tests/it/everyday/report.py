"""Makes a bundle, and reads the first section of its report."""
import gzip
import html
import re
import zipfile

from nodes import require


class Report:
    def __init__(self, utility):
        path = utility.directory / "bundle.zip"
        utility.command("bundle", "create", "--output", str(path))
        with zipfile.ZipFile(path) as bundle:
            bundle.extractall(utility.directory / "bundle")
            files = {name: gzip.decompress(bundle.read(name)) if name.endswith(".gz") else bundle.read(name)
                     for name in bundle.namelist()}
        self.leaks = utility.planted.leaks(files)
        self.html = first_section(next(files[name] for name in files if name.endswith("report.html")).decode())
        self.text = as_text(self.html)
        (utility.directory / "first-section.txt").write_text(self.text + "\n")

    def has_finding(self):
        return re.search(r'class="problem( trend)?"', self.html) is not None


def first_section(page):
    start, depth = page.find('<section id="problems"'), 0
    require(start >= 0, "the report has no first section")
    for tag in re.finditer(r"<(/?)section\b", page[start:]):
        depth += -1 if tag[1] else 1
        if not depth:
            return page[start:start + tag.start()]
    return page[start:]


def as_text(markup):
    markup = re.sub(r"<svg.*?</svg>", "", " ".join(markup.split()))
    markup = re.sub(r"<h\d[^>]*>", "\n# ", re.sub(r"</t[dh]>", " | ", markup))
    markup = re.sub(r"</?(h\d|p|li|tr|div|dt|dd|summary|article)\b[^>]*>", "\n", markup)
    lines = html.unescape(re.sub(r"<[^>]*>", "", markup)).splitlines()
    return "\n".join(" ".join(line.split()) for line in lines if line.strip())
