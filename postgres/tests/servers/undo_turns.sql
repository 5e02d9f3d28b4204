-- Each case has a kind of its own, which is also its key and the prefix of its names.

create function cancelled(k text, runs integer, has_failed boolean, key text, max integer) returns void language sql as $$
    select handover.start(k || i, k, limit_key => key, limit_max => max) from generate_series(1, runs) i;
    update handover.tasks set undo = 'pending', owner = 'a', not_before = '2000-01-01Z',
        stage = case when has_failed then 'failed' else 'started' end,
        delete_after = case when has_failed then handover.never() end,
        wake_at = case when not has_failed then now() + interval '1 hour' end
    where kind = k;
    select handover.cancel(k || i) from generate_series(1, runs) i;
$$;

create function expect(law text, k text, room integer, names text) returns void language plpgsql as $$
declare
    taken text := (select coalesce(string_agg(text_, ' ' order by text_ collate "C"), '')
        from handover.poll_3('a', true, '{}', false, room, array[k], array[room], null, null, 3, null, null, '') where what = 'run');
begin
    assert taken = names, format('%s: the poll took "%s"', law, taken);
    update handover.tasks set held = true where kind = k and keeper = 'a';
end $$;

select cancelled('a', 6, true, 'a', 2);
select expect('failures wait for their limit', 'a', 9, 'a1 a2'), expect('the key is full', 'a', 9, '');
select handover.start('a-high', 'a', priority => 1, limit_key => 'a', limit_max => 2), handover.start('a-new', 'a', limit_key => 'a', limit_max => 2);
select handover.cancel_without_undo('a1');
select expect('a higher priority gets the key first', 'a', 9, 'a-high');
select handover.cancel_without_undo('a2');
select expect('a later run of the same priority does not', 'a', 9, 'a3');
select handover.control('paused_kind', 'a', '', null, null), handover.control('paused_key', 'a', '', null, null);
select handover.cancel_without_undo(name) from unnest('{a3, a4}'::text[]) name;
select expect('pauses and ended runs hold no undo', 'a', 9, 'a5');

select cancelled('b', 2, false, 'b', 2), handover.start('b-high', 'b', priority => 1, limit_key => 'b', limit_max => 2);
select expect('sleepers keep their places under the limit', 'b', 9, 'b1 b2');

select cancelled('c', 3, false, 'c', null), handover.control('rate', 'c', '1/h', 3600000000, null);
select expect('undos begin at the rate', 'c', 9, 'c1');
select handover.control('paused_key', 'c', '', null, null);
select expect('the turn is used', 'c', 9, '');
update handover.start_turns set last_us = last_us - 3600000000, unblock_us = unblock_us - 3600000000;
select expect('the next turn comes during a pause', 'c', 9, 'c2');
select handover.control('rate', 'c', null, null, null);
select expect('the rate is removed', 'c', 9, 'c3');

select cancelled('d', 7, false, null, null), handover.start('d-high', 'd', priority => 1), handover.start('d-new', 'd');
select expect('a full node takes no undo before a higher priority', 'd', 0, '');
select expect('slots go by priority', 'd', 2, 'd-high d1');
select expect('a full node takes a few sleepers', 'd', 0, 'd2 d3 d4'), expect('and no more', 'd', 0, '');

select cancelled('e', 3, false, 'e', null);
select expect('a key without a limit', 'e', 1, 'e1');
select handover.hold_back('{e}', '{e}', '{3600}'), handover.start('e-new', 'e');
select expect('a throttled backlog stays in the store', 'e', 1, 'e-new');

select cancelled('f', 3, false, null, null);
select handover.cancel_without_undo('f' || i) from generate_series(1, 3) i;
select expect('no node has that kind', 'g', 1, '');
select 1 / (count(*) = 0)::integer from handover.undo_queue where kind = 'f';
