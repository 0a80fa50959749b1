"""Secrets and device texts that no bundle may have, and the search for them."""
import base64
import hashlib
from urllib.parse import quote


class Planted:
    def __init__(self):
        self.kinds = {}

    def text(self, kind):
        """A word that occurs nowhere by chance. It is short, so that Ringfort does not mask it as a token."""
        return self.keep(kind, "zq" + hashlib.sha256(kind.encode()).hexdigest()[:10])

    def keep(self, kind, text):
        self.kinds[text] = kind
        return text

    def leaks(self, files):
        wanted = [(kind, form.lower()) for text, kind in list(self.kinds.items()) for form in forms(text.encode())]
        found = {}
        for name, content in files.items():
            lower = content.lower()
            for kind, form in wanted:
                if (at := lower.find(form)) >= 0:
                    found[name, kind] = content[max(at - 80, 0):at + 60]
        return [f"{name} has the planted {kind}: {around}" for (name, kind), around in found.items()]


def forms(text):
    # Inside a longer text, the base64 of a word depends on where the word begins.
    in_base64 = (base64.b64encode(text[skip:skip + (len(text) - skip) // 3 * 3]) for skip in range(3))
    return {text, text.hex().encode(), quote(text, safe="").encode(), *in_base64}
