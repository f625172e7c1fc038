"""The released commits. `./run release next` adds a line."""

from typing import Final

RELEASES: Final = {
    "0.11": "5654f990a175b6fa8f432def34f24d9be409256e",
    "0.10": "331db9aac41b96fd9177d55dfd1593001fd22b2f",
    "0.9": "5f0071686403be275629cca22e695a2f4bf7e096",
    "0.8": "ab3a38bb0093dafa1cc29f03f1e5ac3e9d471f79",
    "0.7": "37c2479c521d9bec67320431a814cdc4f7deccc0",
    "0.6": "a40a290408b26ccbe633b14a7203f193a17225e5",
    "0.5": "417786654f05b89a43d05520302849a87e26a47b",
    "0.4": "74f2cbc868dd23819743861f65f6a756c533f58a",
    "0.3": "9df431ee532ccb5e75a379a88a3fa9b4d03b13cb",
    "0.2": "23f98acde70f967349f86cfa4264c5455f946386",
    "0.1": "e3a18229e7341896c92983df2cb7490c942ea9f1",
}
"""The commit of each release, the newest first."""
LAST_RELEASE: Final = next(iter(RELEASES.values()))
