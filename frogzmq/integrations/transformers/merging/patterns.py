"""The names of the files that accompany a model's weights, as ``fnmatch`` patterns of relative paths."""

VOCABULARY = ("vocab*", "merges.txt", "*.model", "*.spm", "*.tiktoken")
TOKENIZER = ("tokenizer*.json", "*_tokens*.json")
CHAT_TEMPLATE = ("chat_template.*", "additional_chat_templates/*")
SENTENCE_TRANSFORMER = (
    "modules.json",
    "config_sentence_transformers.json",
    "sentence_*_config.json",
    "[0-9]_*/*",
)
ADAPTER_COMPANIONS = (
    *VOCABULARY,
    *TOKENIZER,
    *CHAT_TEMPLATE,
    *SENTENCE_TRANSFORMER,
    "*processor_config.json",
    "normalizer.json",
)

# The base's weights in any format, and what training has left beside them. Other weights, such as those of a
# sentence-transformers module in 2_Dense/, are part of the model.
OLD_WEIGHTS = (
    *("model*.safetensors*", "consolidated*", "pytorch_model*", "tf_model*", "flax_model*", "rust_model*"),
    *("*.gguf", "*.onnx*", "*.tflite", "*.mlmodel", "*.mlpackage/*", "*.nemo", "*.ckpt*"),
    *("onnx/*", "openvino*", "coreml/*", "metal/*", "original/*"),
    *("adapter_*", "trained_model.json", "*checkpoint-*/*", "*_team/*", "optimizer.*", "*.incomplete-*/*"),
)
HIDDEN = (".*", "*/.*", "__pycache__/*")
