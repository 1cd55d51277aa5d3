"""Prints what another program makes of model folders, as JSON: folder → result or error.

python other_programs.py transformers FOLDER ...
python other_programs.py llama.cpp SOURCES FOLDER ...
"""

import hashlib
import json
import runpy
import sys
from pathlib import Path

from reference import TOKENS


def logits(folder):
    """The logits of whichever release of ``transformers`` is found first."""
    import torch
    import transformers

    config = transformers.AutoConfig.from_pretrained(folder)
    # On Python 3.14, a model of transformers 4 may take another class for its own configuration.
    options = {"config": config, "dtype": torch.float32, "attn_implementation": "eager"}
    model_class = getattr(transformers, config.architectures[0])
    model, report = model_class.from_pretrained(folder, output_loading_info=True, **options)
    assert not any(report.values()), report
    with torch.no_grad():
        return model.eval()(input_ids=torch.tensor(TOKENS)).logits[0].tolist()


def converter(sources):
    """A function that gives the fields, and digests of the tensors, of a folder's GGUF file."""
    sys.path[:0] = [sources, f"{sources}/gguf-py"]
    main = runpy.run_path(f"{sources}/convert_hf_to_gguf.py")["main"]
    import gguf

    # The converter only accepts the tokenizers of published models, so it writes no vocabulary.
    def without_vocabulary(architecture, find=main.__globals__["get_model_class"], **options):
        kind = find(architecture, **options)
        kind.set_vocab = lambda self: self.gguf_writer.add_tokenizer_model("none")
        kind.no_mtp = False  # an earlier call may have set it
        for inner in filter(lambda x: isinstance(x, type), vars(kind).values()):
            inner.set_vocab = kind.set_vocab
        return kind

    main.__globals__["get_model_class"] = without_vocabulary

    def convert(folder):
        file = f"{folder}.gguf"
        sys.argv = ["convert", folder, "--outfile", file, "--outtype", "f32"]
        if Path(folder).parent.name == "new" and "qwen3.5" in Path(folder).name:
            sys.argv.append("--no-mtp")  # as the warning of save_pretrained says
        main()
        reader = gguf.GGUFReader(file)
        fields = {name: x.contents() for name, x in reader.fields.items()}
        return fields | {x.name: hashlib.sha256(x.data).hexdigest() for x in reader.tensors}

    return convert


if __name__ == "__main__":
    program, *folders = sys.argv[1:]
    run, results = logits if program == "transformers" else converter(folders.pop(0)), {}
    for folder in folders:
        try:
            results[folder] = run(folder)
        except (Exception, SystemExit) as error:
            results[folder] = f"{type(error).__name__}: {error}"[:300]
    print(json.dumps(results))
