"""Stock trainers with tiny, randomly initialized models and random data.

Each public function takes a dict of training arguments, and returns a trainer. Seed torch before calling it.
Importing this module loads no framework.
"""

from __future__ import annotations

from unittest.mock import patch

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

SAMPLES = 18
WORDS = 32
PAD, END = 0, 1
IGNORED = -100
LAYERS = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = LAYERS | {"vocab_size": WORDS, "pad_token_id": PAD, "eos_token_id": END, "initializer_range": 0.2}
VISION = LAYERS | {"image_size": 16, "patch_size": 8, "initializer_range": 0.2}
ENCODER_DECODER = {"d_model": 16} | {
    f"{part}_{name}": size
    for part in ("encoder", "decoder")
    for name, size in {"layers": 1, "attention_heads": 2, "ffn_dim": 16}.items()
}
TRANSLATION = ENCODER_DECODER | {"vocab_size": WORDS, "decoder_start_token_id": END, "init_std": 0.2}
TRANSLATION |= {"pad_token_id": PAD, "bos_token_id": END, "eos_token_id": END}
RESNET = {"embedding_size": 4, "hidden_sizes": [4, 8], "depths": [1, 1], "layer_type": "basic"}
SPEECH = LAYERS | {"vocab_size": WORDS, "conv_dim": (8, 8), "conv_stride": (4, 2), "conv_kernel": (8, 3)}
SPEECH |= {"num_conv_pos_embeddings": 8, "num_conv_pos_embedding_groups": 2, "mask_time_prob": 0.0}


# ------------------------------------------------------------------------------------------------- parts
def _model(name, **settings):
    """Return a model without dropout, whose random numbers would differ from those of a single process."""
    import transformers

    kind = getattr(transformers, name)
    config = kind.config_class(**settings)
    for key, value in config.to_dict().items():
        if "drop" in key and isinstance(value, float):
            setattr(config, key, 0.0)
    return kind(config)


def _tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({f"w{index:02}": index for index in range(WORDS)}, unk_token="w02"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w00", eos_token="w01")


def _number(end, start=0):
    return int(torch.randint(start, end, ()))


def _tokens(length=None):
    return torch.randint(3, WORDS, (length or _number(13, 3),)).tolist()


def _text():
    return "".join(f" w{token:02}" for token in _tokens())


def _image():
    return torch.randn(3, 16, 16)


def _collator(name, **options):
    import transformers

    return getattr(transformers, name)(_tokenizer(), **options)


def _trainer(model, make_row, collate, arguments, kind=None, **options):
    from transformers import Trainer, TrainingArguments

    rows = [make_row() for _ in range(SAMPLES)]
    return (kind or Trainer)(model, TrainingArguments(**arguments), collate, rows, **options)


# -------------------------------------------------------------------------------------------------- text
def _language_model(model, arguments, **options):
    collate = _collator("DataCollatorForLanguageModeling", mlm=False)
    return _trainer(model, lambda: {"input_ids": _tokens()}, collate, arguments, **options)


def causal_lm(arguments, **options):
    return _language_model(_model("LlamaForCausalLM", **TEXT), arguments, **options)


def gpt2(arguments):
    return _language_model(_model("GPT2LMHeadModel", **TEXT, bos_token_id=END), arguments)


def modernbert_decoder(arguments):
    """This head computes its loss by itself, and ignores ``num_items_in_batch``."""
    tokens = {"bos_token_id": END, "cls_token_id": END, "sep_token_id": END}
    settings = TEXT | tokens | {"num_hidden_layers": 2}  # one with each kind of attention
    return _language_model(_model("ModernBertDecoderForCausalLM", **settings), arguments)


def left_padding(arguments):
    trainer = gpt2(arguments)
    trainer.data_collator.tokenizer.padding_side = "left"
    return trainer


def lora(arguments):
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=2, task_type="CAUSAL_LM", target_modules="all-linear")
    return _language_model(get_peft_model(_model("LlamaForCausalLM", **TEXT), config), arguments)


def mixture_of_experts(arguments):
    router = {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 0.5}
    return _language_model(_model("MixtralForCausalLM", **TEXT, **router, num_key_value_heads=2), arguments)


def _tagged_row(classes):
    """Return a row with a label for the first token, and for about half of the others."""
    ids = _tokens()
    labels = [IGNORED if position and _number(2) else _number(classes) for position in range(len(ids))]
    return {"input_ids": ids, "labels": labels}


def masked_lm(arguments):
    """The rows are masked in advance, because the stock collator for that draws random numbers."""
    collate = _collator("DataCollatorForTokenClassification")
    return _trainer(_model("BertForMaskedLM", **TEXT), lambda: _tagged_row(WORDS), collate, arguments)


def token_classification(arguments):
    model = _model("BertForTokenClassification", **TEXT, num_labels=3)
    return _trainer(model, lambda: _tagged_row(3), _collator("DataCollatorForTokenClassification"), arguments)


def _seq2seq(model, arguments):
    from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments

    rows = [{"input_ids": _tokens(), "labels": _tokens()} for _ in range(SAMPLES)]
    collate = _collator("DataCollatorForSeq2Seq", model=model)
    return Seq2SeqTrainer(model, Seq2SeqTrainingArguments(**arguments), collate, rows)


def bart(arguments):
    return _seq2seq(_model("BartForConditionalGeneration", **TRANSLATION), arguments)


def bart_decoder(arguments):
    return _language_model(_model("BartForCausalLM", **TRANSLATION), arguments)


def t5(arguments):
    sizes = {"vocab_size": WORDS, "d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    return _seq2seq(_model("T5ForConditionalGeneration", **sizes, decoder_start_token_id=PAD), arguments)


def _classifier(num_labels, make_label, arguments, name="BertForSequenceClassification", **options):
    def make_row():
        return {"input_ids": _tokens(), "labels": make_label()}

    model = _model(name, **TEXT, num_labels=num_labels)
    return _trainer(model, make_row, _collator("DataCollatorWithPadding"), arguments, **options)


def single_label(arguments, **options):
    return _classifier(3, lambda: _number(3), arguments, **options)


def decoder_classifier(arguments):
    return single_label(arguments, name="LlamaForSequenceClassification")


def convbert(arguments):
    return single_label(arguments, name="ConvBertForSequenceClassification")


def multi_label(arguments):
    return _classifier(3, lambda: torch.rand(3).round().tolist(), arguments)


def regression(arguments):
    return _classifier(1, lambda: float(torch.randn(())), arguments)


def question_answering(arguments, length=None):
    def make_row():
        return {"input_ids": _tokens(length), "start_positions": _number(2), "end_positions": _number(3, 1)}

    collate = None if length else _collator("DataCollatorWithPadding")
    return _trainer(_model("BertForQuestionAnswering", **TEXT), make_row, collate, arguments)


def multiple_choice(arguments):
    def make_row():
        return {"input_ids": [_tokens() for _ in range(3)], "labels": _number(3)}

    collate = _collator("DataCollatorForMultipleChoice")
    return _trainer(_model("BertForMultipleChoice", **TEXT), make_row, collate, arguments)


# ------------------------------------------------------------------------------------------------ vision
def _image_classifier(model, arguments):
    return _trainer(model, lambda: {"pixel_values": _image(), "labels": _number(2)}, None, arguments)


def vit(arguments):
    return _image_classifier(_model("ViTForImageClassification", **VISION), arguments)


def resnet(arguments):
    return _image_classifier(_model("ResNetForImageClassification", **RESNET), arguments)


def segmentation(arguments):
    def make_row():
        labels = torch.randint(3, (16, 16))
        labels[: _number(12)] = 255  # ignored
        return {"pixel_values": _image(), "labels": labels}

    blocks = {"num_encoder_blocks": 1, "depths": [1], "sr_ratios": [1], "patch_sizes": [3], "strides": [2]}
    sizes = {"hidden_sizes": [8], "num_attention_heads": [1], "mlp_ratios": [1], "decoder_hidden_size": 8}
    model = _model("SegformerForSemanticSegmentation", **blocks, **sizes, num_labels=3)
    return _trainer(model, make_row, None, arguments)


def clip(arguments):
    from transformers import default_data_collator

    def make_row():
        return {"input_ids": [*_tokens(5), END], "pixel_values": _image()}

    def collate(rows):
        return default_data_collator(rows) | {"return_loss": True}

    text = TEXT | {"bos_token_id": END}
    model = _model("CLIPModel", text_config=text, vision_config=VISION, projection_dim=8)
    return _trainer(model, make_row, collate, arguments)


def vision_language(arguments):
    def make_row():
        ids = _tokens(8)
        answer = _number(7, 1)
        labels = [IGNORED] * (12 - answer) + ids[-answer:]
        return {"input_ids": [2] * 4 + ids, "pixel_values": _image(), "labels": labels}

    parts = {"text_config": TEXT | {"model_type": "llama"}, "vision_config": dict(VISION)}
    model = _model("LlavaForConditionalGeneration", **parts, image_token_index=2, vision_feature_layer=-1)
    return _trainer(model, make_row, None, arguments)


def object_detection(arguments):
    def make_row():
        count = _number(4, 1)
        labels = {"class_labels": torch.randint(2, (count,)), "boxes": 0.2 + 0.3 * torch.rand(count, 4)}
        return {"pixel_values": _image(), "labels": labels}

    def collate(rows):
        images = torch.stack([row["pixel_values"] for row in rows])
        return {"pixel_values": images, "labels": [row["labels"] for row in rows]}

    model = _model("YolosForObjectDetection", **VISION | {"image_size": [16, 16]}, num_detection_tokens=4)
    return _trainer(model, make_row, collate, arguments)


# ------------------------------------------------------------------------------------------------ speech
def _pad_speech(rows):
    def pad(name):
        values = [torch.as_tensor(row[name]) for row in rows]
        return pad_sequence(values, True, IGNORED if name == "labels" else 0)

    return {name: pad(name) for name in rows[0]}


def ctc(reduction, arguments):
    def make_row():
        return {"input_values": torch.randn(_number(400, 300)), "labels": _tokens()}

    model = _model("Wav2Vec2ForCTC", **SPEECH, ctc_loss_reduction=reduction)
    return _trainer(model, make_row, _pad_speech, arguments | {"learning_rate": 0.002})


def whisper(arguments):
    def make_row():
        return {"input_features": torch.randn(4, 16), "labels": _tokens()}

    model = _model("WhisperForConditionalGeneration", **TRANSLATION, num_mel_bins=4, max_source_positions=8)
    return _trainer(model, make_row, _pad_speech, arguments)


def audio_classification(arguments):
    from transformers import DataCollatorWithPadding, Wav2Vec2FeatureExtractor

    def make_row():
        return {"input_values": torch.randn(_number(400, 200)).numpy(), "labels": _number(2)}

    model = _model("Wav2Vec2ForSequenceClassification", **SPEECH, classifier_proj_size=8)
    return _trainer(model, make_row, DataCollatorWithPadding(Wav2Vec2FeatureExtractor()), arguments)


# --------------------------------------------------------------------------------- a script's own losses
def class_weights(arguments):
    from transformers import Trainer

    class WeightedTrainer(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            labels = inputs.pop("labels")
            return cross_entropy(model(**inputs).logits, labels, torch.tensor([1.0, 3.0, 10.0]))

    return single_label(arguments, kind=WeightedTrainer)


def loss_function(arguments):
    def compute_loss(outputs, labels, num_items_in_batch):
        logits = outputs.logits[:, :-1].transpose(1, 2)
        return cross_entropy(logits, labels[:, 1:], reduction="sum") / num_items_in_batch

    return causal_lm(arguments, compute_loss_func=compute_loss)


def gradient_surgery(arguments, method):
    """This method changes the gradients after its backward pass, without changing their versions."""
    from transformers import Trainer

    def add_clamped_gradient(self, model, inputs, *_, **__):
        before = [0 if weight.grad is None else weight.grad.clone() for weight in model.parameters()]
        loss = model(**inputs).loss
        self.accelerator.backward(loss)
        for weight, earlier in zip(model.parameters(), before, strict=True):
            weight.grad.data.sub_(earlier).clamp_(-0.01, 0.01).add_(earlier)
        return loss.detach().requires_grad_(method == "compute_loss")

    return single_label(arguments, kind=type("SurgeryTrainer", (Trainer,), {method: add_clamped_gradient}))


def two_backward_passes(arguments):
    from transformers import Trainer

    class TwoPassTrainer(Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            loss = super().training_step(model, inputs, num_items_in_batch)
            penalty = model(**inputs).logits.square().mean() / self.args.gradient_accumulation_steps
            self.accelerator.backward(penalty)
            return loss + penalty.detach()

    return single_label(arguments, kind=TwoPassTrainer)


# --------------------------------------------------------------------------------------------------- TRL
def _trl(name, make_row, arguments, head="LlamaForCausalLM", **options):
    import trl
    from datasets import Dataset

    return getattr(trl, f"{name}Trainer")(
        model=_model(head, **TEXT, num_labels=1),
        args=getattr(trl, f"{name}Config")(**arguments),
        processing_class=_tokenizer(),
        **{"train_dataset": Dataset.from_list([make_row() for _ in range(SAMPLES)])} | options,
    )


def _prompt():
    return {"prompt": _text()}


def _pair():
    return _prompt() | {"chosen": _text(), "rejected": _text()}


def sft(arguments):
    return _trl("SFT", lambda: _prompt() | {"completion": _text()}, arguments)


def dpo(arguments):
    return _trl("DPO", _pair, arguments, ref_model=_model("LlamaForCausalLM", **TEXT))


def kto(arguments):
    def make_row():
        return _prompt() | {"completion": _text(), "label": bool(_number(2))}

    return _trl("KTO", make_row, arguments, ref_model=_model("LlamaForCausalLM", **TEXT))


def reward(arguments):
    return _trl("Reward", _pair, arguments, "LlamaForSequenceClassification")


def _sample_by_row(trainer):
    """Give each completion the same random numbers in any batch and process."""
    generate = trainer.model.generate

    def generate_by_row(input_ids, attention_mask, **options):
        generators = []
        for row, (tokens, mask) in enumerate(zip(input_ids, attention_mask.bool(), strict=True)):
            place = row % getattr(trainer, "num_generations", 1)
            seed = hash((trainer.state.global_step, place, *tokens[mask].tolist()))
            generators.append(torch.Generator().manual_seed(seed))

        def multinomial(probabilities, num_samples):
            rows = zip(probabilities, generators, strict=True)
            return torch.stack([row.multinomial(num_samples, generator=generator) for row, generator in rows])

        with patch("torch.multinomial", multinomial):
            output = generate(input_ids=input_ids, attention_mask=attention_mask, **options)
        torch.manual_seed(0)  # for TRL's shuffle, which decides which completions share a batch
        return output

    trainer.model.generate = generate_by_row
    return trainer


def _online(name, arguments, **options):
    defaults = {"max_completion_length": 6, "gradient_checkpointing": False}
    defaults["generation_kwargs"] = {"sequence_bias": [[[END], 2.0]]}  # so that the lengths vary
    defaults["shuffle_dataset"] = False  # a team reseeds the generator of these trainers' sampler
    return _sample_by_row(_trl(name, _prompt, defaults | arguments, **options))


def distillation(arguments):
    return _online("Distillation", arguments, teacher_model=_model("LlamaForCausalLM", **TEXT))


def token_sum(completion_ids, **_):
    return [sum(tokens) / WORDS for tokens in completion_ids]


def partial_reward(prompts, completion_ids, **_):
    """Applies only to some prompts, and to some of their completions."""
    pairs = zip(prompts, completion_ids, strict=True)
    return [None if len(prompt) % 8 or len(tokens) == 2 else float(len(tokens)) for prompt, tokens in pairs]


def reinforcement(name, arguments, **options):
    options = {"reward_funcs": [token_sum, partial_reward]} | options
    return _online(name, {"num_generations": 2, "beta": 0.0} | arguments, **options)


def reinforcement_with_kl(name, arguments, **options):
    """With LoRA, the reference model is the base."""
    from peft import LoraConfig

    adapter = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
    return reinforcement(name, arguments | {"beta": 0.2}, peft_config=adapter, **options)


def grpo_with_absolute_positions(arguments):
    return reinforcement("GRPO", arguments, head="BioGptForCausalLM")
